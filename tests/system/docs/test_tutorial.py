"""Follows the tutorial as a reader would: saves its files, applies its diffs and runs its commands in order."""

import os
import re
import shutil
import signal
from pathlib import Path

import pytest

from tests.support.docs.pages import BLOCK, CHECKOUT, DOCS, TUTORIAL, apply_diff, matches
from tests.support.docs.terminal import TIMEOUT_S

pytestmark = pytest.mark.slow

GRPCURL = shutil.which("grpcurl") or shutil.which(CHECKOUT / ".tools/bin/grpcurl")
FAILURE_SIGNS = (" is wrong", "HISTORY_MISMATCH")

UNUSUAL_SALES = """
import httpx

import partners, seats
from amends.testing import Rehearsal, run
from blocking import buy_one
from evening import evening
from sales import sale

seats.create_tables(seats.engine)

async def main():
    async with Rehearsal({"theatre": [seats.theatre, partners.partners]}) as rehearsal:
        assert (await rehearsal.run(buy_one("B1"))).output
        assert (await rehearsal.run(buy_one("A1"))).reason == "CARD_DECLINED"
        assert (await rehearsal.run(sale(["B2", "B1"]))).reason == "SEAT_TAKEN"
        assert (await rehearsal.run(evening("B3", "T1", "soup"))).output == "a seat and a dinner"

        unauthorized = httpx.MockTransport(lambda _: httpx.Response(401))
        partners.api = httpx.Client(base_url="https://partners.example", transport=unauthorized)
        end = await rehearsal.run(sale(["B4"]))
        assert end.failure.step == "pay", end
        assert (await rehearsal.client.get(end.saga_id)).given_up

    assert seats.held() == ["B1", "B3", "T1"]

run(main)
"""

MEAL_MATRIX = """
from contextlib import asynccontextmanager

import fake_api
from amends import Committed
from amends.testing import FaultMatrix
from buy import buy
from seats import held
from test_sales import World, empty_theatre

class Dinner(World):
    def check(self, end):
        state = (held(), fake_api.values("dish"), fake_api.values("price"))
        assert state == ((["B1"], ["soup"], [40]) if isinstance(end, Committed) else ([], [], []))

@asynccontextmanager
async def world():
    async with empty_theatre():
        yield Dinner()

BUY = FaultMatrix(buy("B1", "soup"), world=world)
"""


def pages(*names):
    return [DOCS / "tutorial" / f"{name}.md" for name in names]


def start_server(terminal, command):
    job = terminal.start(f"exec env {command}")
    terminal.callback(job.process.wait, TIMEOUT_S)
    terminal.callback(job.process.terminate)  # SIGKILL would leave uvicorn's workers behind.

    if command.startswith("uvicorn"):
        worker_count = 2 if "--workers 2" in command else 1
        job.wait_until(lambda: job.output.count("startup complete") == worker_count, "the workers to start")
        job.wait_for("Uvicorn running")
    elif command.endswith("> coordinator.log"):
        log = terminal.folder / "coordinator.log"
        job.wait_until(lambda: log.exists() and b"listening on " in log.read_bytes(), "the coordinator")
    else:
        job.wait_until(terminal.instances, "a registered participant")
    return job


def stop_servers(servers):
    while servers:
        server = servers.pop()
        server.process.terminate()
        assert server.process.wait(TIMEOUT_S) in (0, -signal.SIGTERM), server.output
        assert "Traceback" not in server.output


def run(terminal, command, shown):
    fails = any(sign in shown for sign in FAILURE_SIGNS)
    status = -signal.SIGKILL if shown.endswith("Killed\n") else int(fails)

    printed = terminal.run(command, status=status)

    assert matches(shown.removesuffix("Killed\n"), printed), f"$ {command}\n{printed}"  # A shell prints "Killed".


def follow(terminal, page):
    terminal.environment["no_proxy"] = "127.0.0.1,localhost"
    servers = []
    for name, language, text in BLOCK.findall(page.read_text("utf-8")):
        if language == "diff":
            apply_diff(terminal.folder / name, text)
        elif name:
            terminal.write(name, text)
        elif language == "console":
            for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
                command, shown = part.split("\n", 1)
                if command.endswith(" &"):
                    servers.append(start_server(terminal, command.removesuffix(" &")))
                elif command.startswith("kill %1"):
                    stop_servers(servers)
                elif GRPCURL or not command.startswith("grpcurl"):
                    run(terminal, command, shown)
    assert not servers, f"{page.name} leaves a server running"


@pytest.mark.timeout(400)
def test_theatre_survives_crashes_serves_the_web_and_the_matrix_finds_its_bug(terminal):
    follow(terminal, DOCS / "index.md")
    for page in pages("first-saga", "steps", "saga-functions", "failures", "application", "testing"):
        follow(terminal, page)


@pytest.mark.timeout(400)
def test_theatre_is_patched_and_repaired_on_postgresql(terminal, postgres_database):
    """The last page starts from the files of the earlier ones, with a new database."""
    if not postgres_database.startswith("postgresql"):
        pytest.skip("the page is about PostgreSQL")
    terminal.copy(*pages("steps", "saga-functions", "application"))
    terminal.environment |= {
        "DATABASE_URL": re.sub(r"^[\w+]+", "postgresql+psycopg", postgres_database),
        "LEDGER_URL": postgres_database,
        "AMENDS_COORDINATOR": postgres_database,
    }

    follow(terminal, *pages("production"))


def test_blocking_form_taken_seat_whole_dinner_and_wrong_credentials(terminal):
    terminal.copy(*pages("steps", "saga-functions", "failures"))
    terminal.write("unusual_sales.py", UNUSUAL_SALES)

    terminal.run("python unusual_sales.py")


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize("matrix", ["test_sales:SALE", "meals:BUY"])
def test_theatre_passes_its_whole_matrix(terminal, matrix):
    terminal.copy(*pages("testing", "steps", "saga-functions"))  # `steps` replaces the diffs of `testing`.
    terminal.write("meals.py", MEAL_MATRIX)

    report = terminal.start(f"python -m amends.testing {matrix}").finish(bound_s=400)

    cases, consistent = re.search(r"cases=(\d+) consistent=(\d+)", report).groups()
    assert int(cases) == int(consistent) > 20


@pytest.mark.timeout(300)
def test_separate_coordinator_releases_the_declined_ticket_and_exports_traces(terminal):
    """S4, S9: the declined ticket is released, so the second buyer gets the seat."""
    terminal.environment["OTEL_BSP_SCHEDULE_DELAY"] = "100"
    if GRPCURL:
        terminal.environment["PATH"] += os.pathsep + str(Path(GRPCURL).parent)

    follow(terminal, TUTORIAL)

"""Follows the tutorial as a reader would: saves its files, applies its diffs and runs its commands in order."""

import re
import signal

import pytest

from tests.support.docs.pages import BLOCK, DOCS, TUTORIAL, apply_diff, matches

pytestmark = pytest.mark.slow

MATRIX_COMMAND = "python -m amends.testing faults:SALE"
UNAUTHORIZED_TUTORIAL = """
import httpx

import box_office, patient_sale
from amends.testing import Rehearsal, run

box_office.open_database("theatre.db")
unauthorized = httpx.MockTransport(lambda _: httpx.Response(401))
box_office.api = httpx.Client(base_url="https://pay.example", transport=unauthorized)

async def main():
    async with Rehearsal({"theatre": [box_office.theatre, box_office.payments]}) as rehearsal:
        end = await rehearsal.run(patient_sale.patient_sale("A7", 80))
        assert end.failure.step == "pay", end
        assert (await rehearsal.client.get(end.saga_id)).given_up
        assert box_office.held() == []

run(main)
"""


def run(terminal, command, shown):
    if command.endswith(" &"):
        job = terminal.start(f"exec env {command.removesuffix(' &')}")
        if command.endswith("> coordinator.log &"):
            log = terminal.folder / "coordinator.log"
            job.wait_until(lambda: log.exists() and b"listening on " in log.read_bytes(), "the coordinator")
        else:
            job.wait_until(terminal.instances, "a registered participant")
        return job
    status = -signal.SIGKILL if shown.endswith("Killed\n") else int(" is wrong" in shown)
    printed = terminal.run(command, status=status)
    assert matches(shown.removesuffix("Killed\n"), printed), f"$ {command}\n{printed}"  # A shell prints "Killed".
    return None


def follow(terminal, page):
    """Return the jobs that the page leaves running."""
    jobs = []
    for name, language, text in BLOCK.findall(page.read_text("utf-8")):
        if language == "diff":
            apply_diff(terminal.folder / name, text)
        elif name:
            terminal.write(name, text)
        elif language == "console":
            parts = re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]
            jobs += [run(terminal, *part.split("\n", 1)) for part in parts]
    return list(filter(None, jobs))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("selection", ["--sample", pytest.param("", marks=pytest.mark.exhaustive, id="whole")])
def test_embedded_saga_survives_crashes_and_the_matrix_finds_the_planted_bug(selection, terminal):
    for name in ("first-saga", "crash-recovery", "database", "fault-matrix", "saga-function"):
        follow(terminal, DOCS / "tutorial" / f"{name}.md")
    report = terminal.start(f"{MATRIX_COMMAND} {selection}").finish(bound_s=400)
    cases, consistent = re.search(r"cases=(\d+) consistent=(\d+)", report).groups()
    assert int(cases) == int(consistent) > 20


def test_wrong_credentials_are_not_a_declined_card(terminal):
    terminal.copy(DOCS / "tutorial" / "database.md", DOCS / "tutorial" / "saga-function.md")
    terminal.write("wrong_credentials.py", UNAUTHORIZED_TUTORIAL)
    terminal.run("python wrong_credentials.py")


@pytest.mark.timeout(300)
def test_separate_coordinator_releases_the_declined_ticket_and_exports_traces(terminal):
    """S4, S9: the declined ticket is released, so the second buyer gets the seat."""
    terminal.environment["OTEL_BSP_SCHEDULE_DELAY"] = "100"
    for job in reversed(follow(terminal, TUTORIAL)):
        job.stop()

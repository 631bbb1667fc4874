"""The setting `breakpoints` lets a developer pause steps and saga functions, and is refused in a deployment."""

import asyncio
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from datetime import timedelta

import pytest

import amends
from amends import EmbeddedError, RunningSaga, SagaClient, Service, current_step
from amends._protocol.saga_functions import BREAKPOINT_PAUSE_S, RUN_IDLE_TIMEOUT_S
from amends_coordinator.bootstrap import Settings, SettingsError, serve
from tests.sdk.cli.dev_process import dev
from tests.sdk.cli.paused_worker import in_task, in_thread
from tests.support.processes import CHECKOUT, spawn
from tests.support.waiting import eventually


@contextmanager
def worker(log, address, place=""):
    command = [sys.executable, "-u", "-m", "tests.sdk.cli.paused_worker", address, place]
    environment = os.environ | {"PYTHONBREAKPOINT": ""}
    with (
        log.open("wb") as out,
        spawn(command, cwd=CHECKOUT, env=environment, stdin=subprocess.PIPE, stdout=out, stderr=out) as process,
    ):
        yield process


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "place",
    [
        pytest.param("async", marks=pytest.mark.slow),
        pytest.param("blocking", marks=pytest.mark.slow),
        pytest.param("step", marks=pytest.mark.exhaustive),
    ],
)
async def test_a_pause_beyond_the_timeouts_fails_nothing(tmp_path, place):
    log = tmp_path / "worker.log"
    with dev(tmp_path, "--breakpoints", "--no-console") as node:
        address = await node.address()
        async with SagaClient(address) as client:
            with worker(log, address, place) as process:
                handle = await client.start((in_thread if place == "blocking" else in_task)(21))
                await eventually(lambda: "(Pdb)" in log.read_text(), what="the debugger prompts")
                end_s = time.monotonic() + RUN_IDLE_TIMEOUT_S + 3
                await eventually(lambda: time.monotonic() > end_s, what="the usual timeouts have passed")

                process.stdin.write(b"continue\n")
                process.stdin.flush()
                assert (await asyncio.wait_for(handle.wait(), 30)).output == 42

    assert log.read_text().count("(Pdb)") == 1
    assert "Traceback" not in log.read_text()
    assert "failed" not in node.text
    assert "never use this in production" in node.text


@pytest.mark.exhaustive
async def test_a_worker_that_is_killed_at_a_breakpoint_is_replaced_as_usual(tmp_path):
    log = tmp_path / "worker.log"
    with dev(tmp_path, "--breakpoints", "--no-console") as node:
        address = await node.address()
        async with SagaClient(address) as client:
            with worker(log, address, "async"):
                handle = await client.start(in_task(21))
                await eventually(lambda: "(Pdb)" in log.read_text(), what="the debugger prompts")
            with worker(log, address):
                assert (await asyncio.wait_for(handle.wait(), 60)).output == 42


@pytest.mark.provokes("breakpoints-on")
async def test_an_embedded_step_gets_more_time_only_while_the_setting_is_on(tmp_path, caplog):
    service = Service("debugging.Clock", barrier=False)

    @service.step
    async def time_left(number: int) -> float:
        return current_step().time_remaining()

    @service.saga(timeout=timedelta(minutes=5))
    async def measure(saga: RunningSaga, number: int) -> float:
        return await saga.call(time_left(number), read_only=True, timeout=timedelta(seconds=30))

    for is_on in (True, False):
        caplog.clear()
        settings = {"breakpoints": is_on}
        async with amends.embedded(f"sqlite:///{tmp_path}/a.db", services=[service], settings=settings) as client:
            left_s = (await client.run(measure(1))).output
        assert left_s > BREAKPOINT_PAUSE_S if is_on else left_s <= 30
        assert ("never use this in production" in caplog.text) is is_on


async def test_amends_serve_refuses_the_setting():
    with pytest.raises(SettingsError, match="only for development"):
        await serve(Settings(ledger_url="memory:", port=0, breakpoints=True))


def test_a_postgresql_ledger_refuses_the_setting():
    with pytest.raises(EmbeddedError, match="only for development"):
        amends.embedded_address("postgresql://localhost/sagas", settings={"breakpoints": True})

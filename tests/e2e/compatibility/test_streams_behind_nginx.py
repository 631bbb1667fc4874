"""Behind nginx, call streams are as reliable as unary calls, with participants on the released SDK too."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import pytest

from amends import Committed, Retry, Saga
from tests.e2e.compatibility import replica
from tests.support.nginx import nginx
from tests.support.participant.transports import count_frames
from tests.support.processes import CHECKOUT, free_port, spawn_async
from tests.support.release import python_path
from tests.support.scenarios.coordinator import embedded_coordinator

pytestmark = [pytest.mark.slow, pytest.mark.infrastructure]

SECOND = timedelta(seconds=1)
ONCE = Retry(maximum_attempts=1)


def naps(timeout, retry):
    """The last step starts right after others, so it finds a stream that takes calls."""
    saga = Saga("naps", input=replica.Nap, output=replica.Woke)
    for number in range(5):
        saga.read_only(f"short{number}", replica.nap(replica.Nap()), timeout=timeout, retry=retry)
    last = saga.read_only("long", replica.nap(saga.input), timeout=timeout, retry=retry)
    saga.output(replica.Woke)(pid=last.response.pid)
    return saga


@asynccontextmanager
async def proxied(tmp_path, tree, *, replicas=1, **directives):
    ports = [free_port() for _ in range(replicas)]
    group = "upstream replicas {{ {} }}".format("".join(f"server 127.0.0.1:{port};" for port in ports))
    async with AsyncExitStack() as stack:
        proxy = stack.enter_context(nginx("replicas", http=group, **directives))
        node = await stack.enter_async_context(embedded_coordinator(tmp_path))
        options = {"cwd": CHECKOUT, "env": {**os.environ, "PYTHONPATH": python_path(tree)}, "stdout": subprocess.PIPE}
        commands = [(sys.executable, "-m", replica.__name__, node.address, str(port), proxy.address) for port in ports]
        for process in [await stack.enter_async_context(spawn_async(*command, **options)) for command in commands]:
            assert await process.stdout.readline() == b"serving\n"
        yield node.client, proxy


async def commit(client, saga, seconds=0.0):
    result = await client.run(saga, replica.Nap(seconds))
    assert isinstance(result, Committed), result
    return result.output


async def test_frozen_replica_rolls_nothing_back(tmp_path):
    """L2."""
    saga = naps(SECOND / 4, Retry(initial_delay=SECOND / 50, maximum_delay=SECOND / 10, total_timeout=15 * SECOND))
    async with proxied(tmp_path, CHECKOUT, replicas=2) as (client, _):
        for _ in range(5):
            busy = await commit(client, saga)
        os.kill(busy.pid, signal.SIGSTOP)
        await asyncio.gather(*(commit(client, saga) for _ in range(8)))


@pytest.mark.parametrize("released", [True, False], ids=["released", "current"])
async def test_step_outlasts_the_body_timeout(released, request, tmp_path, monkeypatch):
    frames, saga = count_frames(monkeypatch), naps(30 * SECOND, ONCE)
    tree = request.getfixturevalue("second_release") if released else CHECKOUT
    async with proxied(tmp_path, tree, location="client_body_timeout 1500ms;") as (client, _):
        while sum(frames) < 6:
            await commit(client, saga)
        await commit(client, saga, seconds=2)


async def test_reload_with_a_shutdown_timeout_loses_no_call(tmp_path, monkeypatch):
    """The old worker cuts the requests that are still open after its timeout."""
    frames, saga, loop = count_frames(monkeypatch), naps(30 * SECOND, ONCE), asyncio.get_running_loop()
    async with proxied(tmp_path, CHECKOUT, main="worker_shutdown_timeout 3s;") as (client, proxy):
        while sum(frames) < 6:
            await commit(client, saga)
        proxy.reload()
        end_s = loop.time() + 3.5
        while loop.time() < end_s:
            await asyncio.gather(*(commit(client, saga, seconds) for seconds in (0.1, 0.2)))


async def test_call_does_not_inherit_the_silence_of_its_stream(tmp_path, monkeypatch):
    """The pause and the step each fit in the read timeout, but not together."""
    frames, saga = count_frames(monkeypatch), Saga("nap", input=replica.Nap)
    saga.read_only("nap", replica.nap(saga.input), retry=ONCE)
    async with proxied(tmp_path, CHECKOUT, location="grpc_read_timeout 2s;") as (client, _):
        while not frames:
            await commit(client, saga)
        await asyncio.sleep(1.4)
        await commit(client, saga, seconds=0.9)

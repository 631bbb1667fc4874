"""Client-driven sagas use unary calls if either the SDK or the coordinator is the released one."""

import os
import subprocess
import sys

import pytest

from amends._client.rpc.starts import StartStream
from tests.support.api.streamed import Traffic
from tests.support.processes import CHECKOUT, spawn_async
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.processes import coordinator
from tests.system.compatibility import driven_orders

pytestmark = [pytest.mark.slow, pytest.mark.compatibility]


async def test_released_sdk_drives_this_coordinator(release_0_1_0_second, tmp_path, monkeypatch):
    traffic = Traffic(monkeypatch)
    environment = {**os.environ, "PYTHONPATH": python_path(release_0_1_0_second)}
    async with in_process_coordinator(tmp_path) as node:
        command = (sys.executable, "-m", driven_orders.__name__, node.address)
        async with spawn_async(*command, cwd=CHECKOUT, env=environment, stdout=subprocess.PIPE) as process:
            assert (await process.communicate())[0] == b"done"
    assert traffic.unary
    assert not traffic.starts


async def test_this_sdk_drives_the_released_coordinator(release_0_1_0_second, tmp_path, monkeypatch):
    hellos = []
    capacity_in = StartStream._capacity_in
    monkeypatch.setattr(StartStream, "_capacity_in", lambda *both: hellos.append(both[1]) or capacity_in(*both))
    node = coordinator(tmp_path, PYTHONPATH=python_path(release_0_1_0_second))
    await node.start()
    try:
        await driven_orders.main(node.address)
    finally:
        await node.stop()
    assert {hello.client_driven for hello in hellos} == {False}

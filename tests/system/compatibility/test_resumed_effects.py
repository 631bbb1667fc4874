"""The rules for repeated effects hold for clients of the previous release, and for today's."""

import os
import subprocess
import sys

import pytest

from amends import ParticipantServer
from amends.v1.saga_pb2 import Saga
from tests.support.client.orders import Store
from tests.support.processes import CHECKOUT, spawn_async
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.system.compatibility import resumed_effects

pytestmark = [pytest.mark.slow, pytest.mark.compatibility, pytest.mark.crash]


@pytest.mark.parametrize("released", [True, False], ids=["released", "current"])
@pytest.mark.invariant("S2", "S4")
async def test_resumed_run_neither_erases_nor_doubles_an_effect(released, request, tmp_path):
    store = Store()
    tree = request.getfixturevalue("previous_release") if released else CHECKOUT

    async with in_process_coordinator(tmp_path, abort_grace_s=0.1) as node:
        server = ParticipantServer("store", coordinator=node.address)
        server.add(store.service)
        command = (sys.executable, "-m", resumed_effects.__name__, node.address)
        environment = {**os.environ, "PYTHONPATH": python_path(tree)}

        async with server, spawn_async(*command, cwd=CHECKOUT, env=environment, stdout=subprocess.PIPE) as process:
            second_runs = (await process.communicate())[0].decode().splitlines()[3:]
        states = {saga.saga_id: saga.state async for saga in node.client.list()}

    assert second_runs == ["post repeated", "SagaCompensated", "SagaCompensationFailed"]
    assert store.undone == {"refused/wrap/action"}
    assert states == {
        "repeated": Saga.STATE_COMMITTED,
        "refused": Saga.STATE_COMPENSATED,
        "no-key": Saga.STATE_COMPENSATION_FAILED,
    }

"""Programs on the first SDK of 0.1.0, which states no receive limit, read large sagas from an upgraded ledger."""

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager

import grpc
import pytest

from amends.v1.saga_service_pb2 import GetSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.ledger.factory import upgrade
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.release import migrate, python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.raw import raw_steps
from tests.system.compatibility import large_saga

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

WHOLE = ScenarioInput.DESCRIPTOR.full_name
OMITTED = "amends.v1.OmittedPayload"


@asynccontextmanager
async def serving(tmp_path, url, **settings):
    async with (
        in_process_coordinator(tmp_path, ledger_url=url, payload_limit_bytes=8 << 20, **settings) as coordinator,
        raw_steps() as participant,
    ):
        await coordinator.announce("steps", participant.address)
        yield coordinator


async def run_old_program(release, coordinator):
    """Return what its `run` reports, and the type of the input in its `get`."""
    command = [sys.executable, "-m", large_saga.__name__, coordinator.address]
    environment = {"PYTHONPATH": python_path(release)}
    return (await asyncio.to_thread(subprocess.check_output, command, env=environment, text=True)).splitlines()


async def input_type(coordinator, *, stated=None):
    """Run the saga and read it with a client that accepts any size."""
    await coordinator.client.run(large_saga.saga, ScenarioInput(note=large_saga.NOTE), saga_id="large")
    metadata = () if stated is None else (("amends-max-response-bytes", str(stated)),)
    async with grpc.aio.insecure_channel(coordinator.address, [("grpc.max_receive_message_length", -1)]) as channel:
        found = await SagaServiceStub(channel).GetSaga(GetSagaRequest(saga_id="large"), metadata=metadata)
    return found.saga.input.TypeName()


@pytest.mark.sampled(1)
async def test_migrated_ledger_keeps_whole_responses_unless_told_otherwise(release_0_1_0_first, ledger_url, tmp_path):
    await migrate(ledger_url, python_path(release_0_1_0_first))
    await migrate(ledger_url, "")
    async with serving(tmp_path, ledger_url) as coordinator:
        assert await run_old_program(release_0_1_0_first, coordinator) == ["whole", WHOLE]
        assert await input_type(coordinator, stated=4 << 20) == OMITTED
    async with serving(tmp_path, ledger_url, default_response_limit_bytes=4 << 20) as coordinator:
        assert await input_type(coordinator) == OMITTED


@pytest.mark.exhaustive
async def test_ledger_that_is_upgraded_at_startup_keeps_whole_responses(release_0_1_0_first, tmp_path):
    """Only SQLite ledgers are upgraded at startup."""
    url = f"sqlite:///{tmp_path / 'ledger.db'}"
    await migrate(url, python_path(release_0_1_0_first))
    async with serving(tmp_path, url) as coordinator:
        assert await run_old_program(release_0_1_0_first, coordinator) == ["whole", WHOLE]
    upgrade(url)
    async with serving(tmp_path, url) as coordinator:
        assert await input_type(coordinator) == WHOLE


@pytest.mark.exhaustive
async def test_ledger_of_the_second_0_1_0_keeps_the_default(release_0_1_0_second, ledger_url, tmp_path):
    await migrate(ledger_url, python_path(release_0_1_0_second))
    await asyncio.to_thread(upgrade, ledger_url)
    async with serving(tmp_path, ledger_url) as coordinator:
        assert await input_type(coordinator) == OMITTED


async def test_new_ledger_serves_the_old_sdk_only_with_the_setting(release_0_1_0_first, tmp_path):
    url = f"sqlite:///{tmp_path / 'ledger.db'}"
    upgrade(url)
    async with serving(tmp_path, url) as coordinator:
        assert await input_type(coordinator) == OMITTED
    async with serving(tmp_path, url, default_response_limit_bytes=64 << 20) as coordinator:
        assert await run_old_program(release_0_1_0_first, coordinator) == ["whole", WHOLE]

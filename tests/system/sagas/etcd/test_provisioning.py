"""S3, S4: whatever a proxy does to one call, a saga's outcome agrees with etcd's own state, or is unproven."""

import itertools
from contextlib import AsyncExitStack
from datetime import timedelta

import grpc
import pytest

from amends import Committed, Compensated, CompensationFailed, ParticipantServer
from amends.v1.registry_service_pb2 import RegisterParticipantRequest, StaticConnection
from tests.support.api.samples import files_of
from tests.support.kubernetes import etcd_command
from tests.support.processes import free_port, spawn
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.system.sagas.etcd.provisioning import BEFORE, PROVISIONED, add_team, audit, pb, provision, rpc, sagas, stubs
from tests.system.sagas.etcd.proxy import FAULTS, FaultyProxy

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

ACTIONS = ["RoleAdd", "LeaseGrant", "Put", "Range", "Put"]
CALLS = [*ACTIONS, "Put", "DeleteRange", "LeaseRevoke", "RoleDelete"]


@pytest.fixture
async def run_saga(tmp_path):
    """Yield a function that runs one saga with one fault. It returns the outcome, and what etcd holds afterwards."""
    address = f"127.0.0.1:{free_port()}"
    async with AsyncExitStack() as stack:
        stack.enter_context(spawn(etcd_command(tmp_path, f"http://{address}"), env={}))
        etcd = await stack.enter_async_context(grpc.aio.insecure_channel(address))
        stubs.auth = rpc.AuthStub(etcd)

        proxy = FaultyProxy(etcd)
        server = grpc.aio.server(handlers=[proxy])
        connection = StaticConnection(target=f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
        await server.start()
        stack.push_async_callback(server.stop, None)

        coordinator = await stack.enter_async_context(in_process_coordinator(tmp_path))
        request = RegisterParticipantRequest(name="etcd", connection=connection, descriptors=files_of(pb.DESCRIPTOR))
        await coordinator.registry.RegisterParticipant(request)
        worker = ParticipantServer("provisioner", coordinator=coordinator.address)
        worker.add(sagas)
        await stack.enter_async_context(worker)
        teams = itertools.count(1)

        async def run(fault, position, *, is_approved):
            team = next(teams)
            await add_team(etcd, team)
            proxy.inject(fault, position)
            handle = await coordinator.client.start(provision(team, is_approved))
            end = await handle.wait(timedelta(seconds=60))
            assert proxy.methods[: position + 1] == CALLS[: position + 1]

            await proxy.deliver_delayed()
            return end, await audit(etcd, team)

        yield run


async def test_approved_team_gets_everything_or_nothing(run_saga):
    for fault, (position, call) in itertools.product(FAULTS, enumerate(ACTIONS)):
        case = f"{fault}: call {position}, {call}"

        end, holdings = await run_saga(fault, position, is_approved=True)

        # Without a lookup, a create whose only success was never seen must be undone.
        is_undone = call == "LeaseGrant" and fault in ("lose reply", "repeat")
        assert type(end) is (Compensated if is_undone else Committed), case
        assert end.unproven == is_undone, case
        assert holdings == (BEFORE if is_undone else PROVISIONED), case


async def test_rollback_leaves_nothing_or_is_unproven(run_saga):
    end, holdings = await run_saga("", 0, is_approved=False)
    assert not end.unproven
    assert holdings == BEFORE

    leaks = []
    for fault, (position, call) in itertools.product(FAULTS, enumerate(CALLS)):
        case = f"{fault}: call {position}, {call}"

        end, holdings = await run_saga(fault, position, is_approved=False)

        # The coordinator cannot see a proxy's repeat, so it does not trust a first answer of "nothing to undo".
        is_parked = fault == "repeat" and call in ("LeaseRevoke", "RoleDelete")
        assert type(end) is (CompensationFailed if is_parked else Compensated), case
        if holdings != BEFORE:
            assert end.unproven, case
            leaks.append((fault, call))

    assert leaks == [("delay", "RoleAdd"), ("delay", "LeaseGrant"), ("delay", "Put")]

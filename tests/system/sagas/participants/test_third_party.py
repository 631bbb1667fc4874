"""A third-party service as a participant, without annotations or amends metadata."""

from datetime import timedelta
from pathlib import Path

import grpc
import pytest

from acme.v1 import charges_pb2
from acme.v1.charges_pb2 import Charge
from amends import Committed, Compensated, Retry, key_uuid
from amends.v1 import registry_service_pb2 as pb
from amends.v1 import saga_pb2
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.api.samples import files_of
from tests.support.scenarios.acme import (
    BOUND,
    CreateCharge,
    GetCharge,
    RefundCharge,
    acme,
    charging,
    register_acme,
)
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause

pytestmark = pytest.mark.scenario

PATIENT = Retry(initial_delay=timedelta(milliseconds=20), total_timeout=BOUND)


async def test_registration_by_reflection(tmp_path: Path) -> None:
    """S2: the service deduplicates on the key in its own field."""
    async with acme(tmp_path) as company, in_process_coordinator(tmp_path) as coordinator:
        known = await register_acme(coordinator, company.process.address)
        paid = charging("paid", "good", "good", retry=PATIENT)
        handle = await coordinator.client.start(paid, ScenarioInput(), saga_id="s")
        assert isinstance(await handle.wait(BOUND), Committed)
        assert all(company.charge("s", step) is not None for step in ("charge1", "charge2"))
    assert known.services == ["acme.v1.ChargeService"]
    assert not known.instances
    assert known.connection.target == company.process.address


@pytest.mark.slow
async def test_method_without_side_effects_needs_no_compensation(tmp_path: Path) -> None:
    async with acme(tmp_path) as company, in_process_coordinator(tmp_path) as coordinator:
        await register_acme(coordinator, company.process.address)
        await coordinator.client.run(charging("paid", "good"), ScenarioInput(), saga_id="s")

        async with coordinator.client.open("audit") as saga:
            request_id = str(key_uuid("default", "s/charge1/action"))
            charge = await saga.call("read", GetCharge(request_id=request_id))

        assert charge == company.charge("s", "charge1")


@pytest.mark.slow
async def test_registration_by_descriptor_file(tmp_path: Path) -> None:
    """Without reflection or a file, the error says what to do."""
    async with acme(tmp_path, "--silent") as company, in_process_coordinator(tmp_path) as coordinator:
        with pytest.raises(grpc.aio.AioRpcError, match=r"has no server reflection.*--descriptors FILE") as refused:
            await register_acme(coordinator, company.process.address)
        assert refused.value.code() is grpc.StatusCode.FAILED_PRECONDITION

        request = pb.RegisterParticipantRequest(
            name="acme",
            connection=pb.StaticConnection(target=company.process.address),
            descriptors=files_of(charges_pb2.DESCRIPTOR),
        )

        await coordinator.registry.RegisterParticipant(request)
        handle = await coordinator.client.start(charging("paid", "good"), ScenarioInput(), saga_id="s")

        assert isinstance(await handle.wait(BOUND), Committed)
        assert company.charge("s", "charge1") is not None


@pytest.mark.slow
async def test_lost_response_is_looked_up(tmp_path: Path) -> None:
    """S3: the retry gets ALREADY_EXISTS, and the account is charged once."""
    async with acme(tmp_path) as company, in_process_coordinator(tmp_path) as coordinator:
        await register_acme(coordinator, company.process.address)
        lost = charging("lost", "lost-answer", timeout=timedelta(milliseconds=400), retry=PATIENT)
        handle = await coordinator.client.start(lost, ScenarioInput(), saga_id="s")
        assert isinstance(await handle.wait(BOUND), Committed)

        saga = await handle.get()
        charge = company.charge("s", "charge1")

    action, lookup = saga.intents
    *silent, repeated = (attempt.status_code for attempt in action.attempts)
    assert set(silent) == {"DEADLINE_EXCEEDED"}
    assert repeated == "ALREADY_EXISTS"
    assert lookup.direction == saga_pb2.DIRECTION_LOOKUP
    assert lookup.state == saga_pb2.Intent.STATE_SUCCEEDED

    answered = Charge()
    assert action.response.Unpack(answered)
    assert answered == charge
    assert not saga.unproven


@pytest.mark.slow
async def test_compensation_that_finds_nothing_is_unproven(tmp_path: Path) -> None:
    """S4: the service would still accept a late request."""
    async with acme(tmp_path) as company, in_process_coordinator(tmp_path) as coordinator:
        await register_acme(coordinator, company.process.address)
        handle = await coordinator.client.start(charging("down", "good", "down"), ScenarioInput(), saga_id="s")
        assert isinstance(await handle.wait(BOUND), Compensated)

        saga = await handle.get()
        first = company.charge("s", "charge1")
        second = company.charge("s", "charge2")

    undo = next(
        each for each in saga.intents if (each.step, each.direction) == ("charge2", saga_pb2.DIRECTION_COMPENSATION)
    )
    assert undo.state == saga_pb2.Intent.STATE_NOTHING_TO_UNDO
    assert first is not None
    assert first.refunded is True
    assert second is None
    assert saga.unproven


@pytest.mark.slow
async def test_later_rejection_refunds_first_charge(tmp_path: Path) -> None:
    async with acme(tmp_path) as company, in_process_coordinator(tmp_path) as coordinator:
        await register_acme(coordinator, company.process.address)
        handle = await coordinator.client.start(charging("no", "good", "declined"), ScenarioInput(), saga_id="s")
        assert isinstance(await handle.wait(BOUND), Compensated)
        failure = (await handle.get()).failure
        charge = company.charge("s", "charge1")
    assert failure.step == "charge2"
    assert failure.message == "the card was declined"
    assert charge is not None
    assert charge.refunded


@pytest.mark.slow
async def test_compensation_uses_new_address(tmp_path: Path) -> None:
    """L1: also after a coordinator restart."""
    async with in_process_coordinator(tmp_path) as coordinator, acme(tmp_path) as company:
        await register_acme(coordinator, company.process.address)
        saga = charging("moved", "good")
        # The second step has no participant, so the saga waits after its first charge.
        later = saga.step("later", CreateCharge(request_id=saga.key_uuid), participant="nobody")
        later.compensated_by(RefundCharge(request_id=saga.action_key_uuid))
        handle = await coordinator.client.start(saga, ScenarioInput(), saga_id="s")
        while company.charge("s", "charge1") is None:
            await pause()
        before = company.process.port

    async with in_process_coordinator(tmp_path) as coordinator, acme(tmp_path, "--silent") as company:
        assert company.process.port != before
        request = pb.RegisterParticipantRequest(
            name="acme",
            connection=pb.StaticConnection(target=company.process.address),
            descriptors=files_of(charges_pb2.DESCRIPTOR),
        )
        await coordinator.registry.RegisterParticipant(request)
        handle = coordinator.client.handle(saga, "s")
        await handle.abort("it moved")
        assert isinstance(await handle.wait(BOUND), Compensated)
        charge = company.charge("s", "charge1")

    assert charge is not None
    assert charge.refunded

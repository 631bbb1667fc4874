"""StartSaga is repeated after the saga ended, after a restart and after retention."""

from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from google.protobuf.any_pb2 import Any as AnyMessage

from amends import (
    Committed,
    Compensated,
    OutputPurgedError,
    PastPointOfNoReturnError,
    SagaClient,
    SagaIdInUseError,
)
from amends.v1 import operator_service_pb2, saga_pb2
from amends.v1 import saga_service_pb2 as pb
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.api.refusals import refused
from tests.support.api.samples import errand
from tests.support.scenarios.coordinator import InProcessCoordinator, in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.raw import Reply, raw_steps
from tests.support.scenarios.sagas import ScenarioSaga, patient_steps, saga_processes

pytestmark = pytest.mark.scenario

INPUT = ScenarioInput(amount=1)
OTHER = ScenarioInput(amount=2)
GOOD = patient_steps("a", "b")
BAD = patient_steps("a", "no")
REFUSED = {"no": [Reply(code=grpc.StatusCode.FAILED_PRECONDITION, text="card 4111 declined")]}


def changed(*names: str) -> ScenarioSaga:
    """Build another version of the same definition."""
    return patient_steps(*names, attempt_timeout=timedelta(seconds=3))


@pytest.mark.slow
@pytest.mark.invariant("S8", "S9")
async def test_repeated_start_returns_ended_saga_without_calls(tmp_path: Path) -> None:
    async with saga_processes(tmp_path) as system:
        system.script(no=["reject"])
        async with SagaClient(system.coordinator.address) as client:
            committed = await (await client.start(GOOD, INPUT, saga_id="good")).wait()
            compensated = await (await client.start(BAD, INPUT, saga_id="bad")).wait()
        assert isinstance(committed, Committed)
        assert isinstance(compensated, Compensated)
        before = system.journal.read()

        async with SagaClient(system.coordinator.address) as client:
            again = await client.start(GOOD, INPUT, saga_id="good")
            assert await again.wait() == committed
        await system.coordinator.kill()
        await system.coordinator.start()
        async with SagaClient(system.coordinator.address) as client:
            assert await (await client.start(GOOD, INPUT, saga_id="good")).wait() == committed
            assert await (await client.start(BAD, INPUT, saga_id="bad")).wait() == compensated
        assert system.journal.read() == before


async def test_repeated_start_ignores_default_version_and_labels(ledger_url: str, tmp_path: Path) -> None:
    """S9: only the definition name and the input are compared."""
    async with (
        raw_steps(REFUSED) as participant,
        in_process_coordinator(tmp_path, ledger_url=ledger_url) as coordinator,
    ):
        await coordinator.announce("raw", participant.address)
        client = coordinator.client

        ends = [
            await (await client.start(saga, INPUT, saga_id=saga_id, labels={"try": "1"})).wait()
            for saga, saga_id in ((GOOD, "good"), (BAD, "bad"))
        ]
        first = await client.get("good")
        calls = len(participant.seen)
        for saga, saga_id in ((changed("a", "b"), "good"), (changed("a", "no"), "bad")):
            end = await (await client.start(saga, INPUT, saga_id=saga_id, labels={"try": "2"})).wait()
            assert end in ends

        answer = await coordinator.sagas.StartSaga(started_again("good", first.definition_name, INPUT))
        default = await coordinator.sagas.GetSagaDefinition(pb.GetSagaDefinitionRequest(name=first.definition_name))
        assert not answer.started
        assert answer.saga.definition_version == first.definition_version != default.definition.version
        assert answer.saga.labels == {"try": "1"}
        assert await client.get("good") == first
        assert len(participant.seen) == calls


def started_again(saga_id: str, definition: str, message: ScenarioInput) -> pb.StartSagaRequest:
    """A start by the definition's name."""
    payload = AnyMessage()
    payload.Pack(message)
    return pb.StartSagaRequest(saga_id=saga_id, definition_name=definition, input=payload)


@pytest.mark.sampled(1)
@pytest.mark.slow
async def test_purged_saga_keeps_its_result(ledger_url: str, tmp_path: Path) -> None:
    """S8, S9: it answers starts, waits and commands, and holds no participant text."""
    async with raw_steps(REFUSED) as participant:
        keeping: dict[str, object] = {"ledger_url": ledger_url, "lease_ttl_s": 1.0, "heartbeat_interval_s": 0.2}
        async with in_process_coordinator(tmp_path, retention_s=0.2, **keeping) as coordinator:
            await coordinator.announce("raw", participant.address)
            for saga, saga_id in ((GOOD, "good"), (BAD, "bad")):
                await coordinator.client.start(saga, INPUT, saga_id=saga_id, labels={"try": "1"})
            for saga_id in ("good", "bad"):
                await OperatorClient(coordinator).once(lambda saga: saga.purged, saga_id)

            calls = len(participant.seen)
            await check_results(coordinator)
            await check_other_input_type(coordinator)

        async with in_process_coordinator(tmp_path, **keeping) as coordinator:
            await coordinator.announce("raw", participant.address)
            await check_results(coordinator)
            await check_commands(coordinator)

        assert len(participant.seen) == calls


async def check_results(coordinator: InProcessCoordinator) -> None:
    """Starts and waits find both sagas as they ended, starts with another input are refused."""
    client = coordinator.client
    for saga in (GOOD, changed("a", "b")):
        with pytest.raises(OutputPurgedError) as gone:
            await (await client.start(saga, INPUT, saga_id="good", labels={"try": "2"})).wait()
        assert gone.value.end == Committed("good", None, purged=True)
    end = await client.run(BAD, INPUT, saga_id="bad")
    assert isinstance(end, Compensated)
    assert end.purged is True
    assert end.failure.step == "no"
    assert end.failure.status_code == "FAILED_PRECONDITION"
    assert end.failure.message == ""
    for saga, message, saga_id in ((GOOD, OTHER, "good"), (BAD, OTHER, "bad"), (GOOD, INPUT, "bad")):
        with pytest.raises(SagaIdInUseError):
            await client.start(saga, message, saga_id=saga_id)
    listed = {saga.saga_id: saga async for saga in client.list()}
    assert {saga_id: saga.state for saga_id, saga in listed.items()} == {
        "good": saga_pb2.Saga.STATE_COMMITTED,
        "bad": saga_pb2.Saga.STATE_COMPENSATED,
    }
    for saga_id, listed_saga in listed.items():
        row = await client.get(saga_id)
        assert row.purged
        assert listed_saga.purged
        assert {field.name for field, _ in row.ListFields()}.isdisjoint({"input", "output", "labels", "intents"})
        assert row.end_time == listed_saga.end_time
        watched = [answer.saga async for answer in coordinator.sagas.WatchSaga(pb.WatchSagaRequest(saga_id=saga_id))]
        assert [saga.state for saga in watched] == [row.state], "there is nothing more to see"
        assert "card 4111" not in str(row)


async def check_other_input_type(coordinator: InProcessCoordinator) -> None:
    """S9: inputs are compared using the saga's own version, even if the newest has another input type."""
    newest = pb.RegisterSagaDefinitionRequest(definition=errand(name=GOOD.name))
    await coordinator.sagas.RegisterSagaDefinition(newest)
    answer = await coordinator.sagas.StartSaga(started_again("good", GOOD.name, INPUT))
    assert answer.started is False
    assert answer.saga.purged is True
    refusal = await refused(coordinator.sagas.StartSaga(started_again("good", GOOD.name, OTHER)))
    assert refusal.reason == "SAGA_ID_IN_USE"


async def check_commands(coordinator: InProcessCoordinator) -> None:
    """S8, S10: aborts get their usual result. Run-now and terminate are refused."""
    operator = OperatorClient(coordinator)
    good, bad = [await coordinator.client.get(saga_id) for saga_id in ("good", "bad")]
    with pytest.raises(PastPointOfNoReturnError):
        await coordinator.client.abort("good")
    assert (await coordinator.client.abort("bad")).state == saga_pb2.Saga.STATE_COMPENSATED
    for saga_id in ("good", "bad"):
        terminate = operator_service_pb2.TerminateSagaRequest(saga_id=saga_id, reason="x")
        run_now = operator_service_pb2.RetrySagaRequest(saga_id=saga_id)
        for call in (operator.stub.TerminateSaga(terminate), operator.stub.RetrySaga(run_now)):
            assert (await refused(call)).reason == "SAGA_NOT_RUNNING"

    bad.abort_requested = True  # S15
    bad.write_count += 1
    assert [await coordinator.client.get(saga_id) for saga_id in ("good", "bad")] == [good, bad]

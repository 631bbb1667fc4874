"""Operator commands in the engine."""

import asyncio
from datetime import timedelta

import pytest

from amends import Retry, Saga
from amends._definition.options import Guarantee, OnUnknown
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.commands import CommandRefusedError, Refusal
from amends_coordinator.core.model.ids import DeadLetterId, SagaId
from amends_coordinator.core.model.states import IntentState, Outcome, Resolution, SagaState
from amends_coordinator.engine.commands import MAX_CONFLICTS
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from amends_coordinator.ports.engine import Actor, SagaBusyError, StartRequest
from amends_coordinator.ports.ledger import AuditEntry, StoredSaga, SupersededError, Write
from amends_coordinator.ports.participants import CallRequest
from scenario.v1.scenario_pb2 import FindResponse, ScenarioInput, ScenarioOutput
from tests.support.engine.running import LOST, RunningEngine, running_engine, stored
from tests.support.scenarios.sagas import DoFindable, Find, Undo
from tests.support.waiting import pause

pytestmark = pytest.mark.unit

ADA = Actor(actor="unauthenticated:test", claimed_actor="ada", reason="looked into their books")
SAGA = SagaId("s")
BOUND_S = 20.0


class ContestedLedger(MemoryLedger):
    """Injects a given number of version conflicts."""

    def __init__(self) -> None:
        super().__init__()
        self.contests = 0
        self.asked = 0

    async def append_command(self, write: Write, audit: AuditEntry) -> int:
        self.asked += 1
        if self.contests:
            self.contests -= 1
            current = await self.load(write.saga.id)
            assert current is not None
            raise SupersededError(current)
        return await super().append_command(write, audit)


def parking_saga(*, has_parallel_step: bool = False) -> Saga[ScenarioInput, ScenarioOutput]:
    """Build one or two barrier steps that park on an unknown outcome."""
    soon = Retry(
        initial_delay=timedelta(milliseconds=1),
        maximum_delay=timedelta(milliseconds=1),
        total_timeout=timedelta(milliseconds=1),
        maximum_refusal_count=1,
    )
    saga = Saga("doubtful", input=ScenarioInput, output=ScenarioOutput)
    options = {"guarantee": Guarantee.BARRIER, "participant": "raw", "on_unknown": OnUnknown.PARK}
    step = saga.step("a", DoFindable(name="a"), retry=soon, **options)
    step.compensated_by(Undo(name="a"), by_key=True)
    step.looked_up_by(Find(name="a"), retry=soon)
    if has_parallel_step:
        other = saga.step("b", DoFindable(name="b"), retry=soon, after=(), **options)
        other.compensated_by(Undo(name="b"), by_key=True)
        other.looked_up_by(Find(name="b"), retry=soon)
    saga.output(ScenarioOutput)(effect_id=step.response.effect_id)
    return saga


class Lookups:
    """Loses every action and gives a configurable lookup answer."""

    def __init__(self) -> None:
        self.lookup = LOST

    async def answer(self, request: CallRequest) -> AttemptResult:
        await asyncio.sleep(0)
        return self.lookup if request.method.endswith("Find") else LOST


FOUND = AttemptResult(
    outcome=Outcome.SUCCEEDED, status_code="OK", response=FindResponse(effect_id="e", name="a").SerializeToString()
)


async def parked(node: RunningEngine) -> DeadLetterId:
    kept = await node.ledger.put_definition(stored(parking_saga()))
    await node.engine.start(StartRequest(saga_id=SAGA, definition=kept, input=b""))
    async with asyncio.timeout(BOUND_S):
        while not (found := await loaded(node)).saga.attention_required:
            await pause()
    (letter,) = found.saga.dead_letters
    return letter.id


async def loaded(node: RunningEngine) -> StoredSaga:
    found = await node.ledger.load(SAGA)
    assert found is not None
    return found


async def test_command_is_decided_again_after_a_conflict() -> None:
    ledger = ContestedLedger()
    participant = Lookups()

    async with running_engine(ledger, answer=participant.answer) as node:
        letter = await parked(node)
        ledger.contests = 3
        await node.engine.commands.terminate(SAGA, ADA)
        assert ledger.asked == 4

        (entry,) = (await ledger.list_audit_entries(SAGA, limit=9, before=None)).entries
        assert entry.verb == "TerminateSaga"
        assert entry.claimed_actor == "ada"
        assert entry.reason == ADA.reason
        assert (await loaded(node)).saga.dead_letters[0].id == letter


@pytest.mark.invariant("L2")
async def test_endless_conflicts_raise_saga_busy() -> None:
    ledger = ContestedLedger()
    participant = Lookups()
    async with running_engine(ledger, answer=participant.answer) as node:
        letter = await parked(node)
        ledger.contests = MAX_CONFLICTS
        with pytest.raises(SagaBusyError, match="try again"):
            await node.engine.commands.retry(letter, ADA, forced=False)
        assert (await ledger.list_audit_entries(SAGA, limit=9, before=None)).entries == ()


async def test_closing_a_dead_letter_is_not_reported_as_opening() -> None:
    received: list[str] = []
    participant = Lookups()

    async with running_engine(MemoryLedger(), answer=participant.answer, plant=received.append) as node:
        letter = await parked(node)
        participant.lookup = FOUND
        with pytest.raises(CommandRefusedError) as caught:
            await node.engine.commands.resolve(letter, ADA, resolution=Resolution.DID_NOT_HAPPEN, response=None)
        assert caught.value.refusal is Refusal.ACTION_HAPPENED

        end = await node.end("s")
        assert end.saga.state is SagaState.COMMITTED
        assert end.saga.intents[0].state is IntentState.SUCCEEDED
        assert received.count("dead_letter_opened") == 1


async def test_retry_beside_another_dead_letter_runs_without_a_periodic_sweep() -> None:
    """Such a command delays its sweep, so that a bulk run can go on. It must not lose that sweep."""
    async with running_engine(MemoryLedger(), answer=Lookups().answer, sweep_interval_s=3_600) as node:

        async def letters(count: int) -> list[DeadLetterId]:
            async with asyncio.timeout(BOUND_S):
                while len((found := await loaded(node)).saga.dead_letters) < count or len(node.engine._supervisor):
                    await pause()
            return [letter.id for letter in found.saga.dead_letters]

        kept = await node.ledger.put_definition(stored(parking_saga(has_parallel_step=True)))
        await node.engine.start(StartRequest(saga_id=SAGA, definition=kept, input=b""))
        first, _ = await letters(2)

        await node.engine.commands.retry(first, ADA, forced=False)

        assert len(await letters(3)) == 3


async def test_unknown_saga_or_dead_letter_writes_nothing() -> None:
    async with running_engine(MemoryLedger()) as node:
        verbs = node.engine.commands
        assert await verbs.abort(SAGA, ADA) is None
        assert await verbs.terminate(SAGA, ADA) is None
        with pytest.raises(CommandRefusedError) as caught:
            await verbs.retry(DeadLetterId("s/a/action/1"), ADA, forced=False)
        assert caught.value.refusal is Refusal.LETTER_NOT_FOUND

"""Per-participant quotas."""

from __future__ import annotations

import asyncio
from functools import cache
from typing import TYPE_CHECKING

import pytest

from amends import Saga
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.ids import NodeId, SagaId
from amends_coordinator.core.model.states import Outcome, SagaState
from amends_coordinator.engine.execution import quotas
from amends_coordinator.engine.execution.quotas import QuotaReservation, Quotas
from amends_coordinator.engine.memory.pools import MemoryBudget
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from amends_coordinator.ports.engine import Actor, StartRequest
from amends_coordinator.ports.ledger.waiting import quota_queue
from amends_coordinator.ports.participants import FULL
from amends_coordinator.system import SystemClock
from scenario.v1.scenario_pb2 import ScenarioInput, ScenarioOutput
from tests.support.engine.rig import LOST, NOT_SENT, Rig, rig, stored, succeed
from tests.support.ledger.sagas import saga
from tests.support.scenarios.sagas import QUICK, Do, ScenarioSaga, Undo
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from amends_coordinator.core.model.plan import StoredDefinition
    from amends_coordinator.ports.participants import CallRequest

pytestmark = pytest.mark.unit

ROOM, SHARE = 20, 10
MANY = 100
SAGA = saga("order-1")
OK = AttemptResult(outcome=Outcome.SUCCEEDED, status_code="OK")
TRY_LATER = AttemptResult(outcome=Outcome.NOT_SENT, status_code="UNAVAILABLE", message="full")
WAITED = AttemptResult(outcome=Outcome.NOT_SENT, message="full", reason=FULL)


@cache
def through(*participants: str, side_by_side: bool) -> StoredDefinition:
    """Build a saga with one step at each of these participants."""
    how = "beside" if side_by_side else "through"
    built: ScenarioSaga = Saga("-".join((how, *participants)), input=ScenarioInput, output=ScenarioOutput)
    after = () if side_by_side else None
    for name in participants:
        step = built.step(name, Do(name=name), participant=name, retry=QUICK, after=after)
        step.compensated_by(Undo(name=name), by_key=True)
    built.output(ScenarioOutput)()
    return stored(built)


async def start(stage: Rig, saga_id: str, *participants: str, side_by_side: bool = False) -> None:
    definition = await stage.ledger.put_definition(through(*participants, side_by_side=side_by_side))
    await stage.engine.start(StartRequest(saga_id=SagaId(saga_id), definition=definition, input=b""))


async def all_commit(stage: Rig, *prefixes: str) -> None:
    for prefix in prefixes:
        for number in range(MANY):
            ended = await stage.end(f"{prefix}-{number}")
            assert ended.saga.state is SagaState.COMMITTED
            outcomes = [[each.outcome for each in intent.attempts] for intent in ended.saga.intents]
            assert all(each.count(Outcome.SUCCEEDED) == 1 for each in outcomes)
            assert not any(Outcome.UNKNOWN in each for each in outcomes), "nobody's call was left behind"


class Gate:
    """Blocks calls to selected participants until it is opened."""

    def __init__(self, *slow: str) -> None:
        self._slow = slow or ("slow",)
        self.open = asyncio.Event()
        self.inside = 0
        self.most = 0

    async def answer(self, request: CallRequest) -> AttemptResult:
        if request.participant in self._slow:
            self.inside += 1
            self.most = max(self.most, self.inside)
            await self.open.wait()
            self.inside -= 1
        return await succeed(request)


async def test_hung_participant_uses_only_its_quota() -> None:
    """L2."""
    gate = Gate()
    async with rig(MemoryLedger(), answer=gate.answer, max_running_sagas=ROOM) as stage:
        for number in range(MANY):
            await start(stage, f"slow-{number}", "slow")
        assert gate.inside <= stage.running_sagas == SHARE
        for number in range(MANY):
            await start(stage, f"quick-{number}", "quick")
            assert (await stage.end(f"quick-{number}")).saga.state is SagaState.COMMITTED
        assert stage.running_sagas == SHARE
        gate.open.set()
        await all_commit(stage, "slow")
        assert gate.most <= SHARE


async def test_saga_at_a_full_quota_unloads_without_spending_its_budget() -> None:
    """L2, S12."""
    gate = Gate()
    async with rig(MemoryLedger(), answer=gate.answer, max_running_sagas=ROOM) as stage:
        for number in range(MANY):
            await start(stage, f"slow-{number}", "quick", "slow")
        quick = [f"slow-{number}" for number in range(MANY)]
        await eventually(
            lambda: (
                sum(call.step == "quick" for call in stage.participants.calls) == len(quick)
                and stage.running_sagas == SHARE
            ),
            what="sagas beyond the quota are unloaded",
        )
        assert gate.inside == SHARE
        await start(stage, "late", "quick")
        assert (await stage.end("late")).saga.state is SagaState.COMMITTED
        gate.open.set()
        await all_commit(stage, "slow")
        assert gate.most == SHARE
        assert sum(call.step == "slow" for call in stage.participants.calls) == MANY


async def test_saga_with_all_quotas_full_is_not_reloaded_in_a_loop() -> None:
    """L1, L2."""
    gate, ledger = Gate("slow", "stuck"), MemoryLedger()
    async with rig(ledger, answer=gate.answer, max_running_sagas=ROOM) as stage:
        for number in range(MANY):
            await start(stage, f"slow-{number}", "slow", "stuck", side_by_side=True)
        for number in range(MANY):
            await start(stage, f"quick-{number}", "quick")
            assert (await stage.end(f"quick-{number}")).saga.state is SagaState.COMMITTED
        passed_time = stage.engine.last_pass_time
        await eventually(lambda: stage.engine.last_pass_time != passed_time, what="the sweeper has looked again")
        begun = [saga_id for saga_id, record in ledger.store.records.items() if record.stored.saga.begun]
        assert sum(saga_id.startswith("slow") for saga_id in begun) == SHARE
        gate.open.set()
        await all_commit(stage, "slow")


async def test_recovery_respects_quotas() -> None:
    """L1, L2."""
    gate, ledger = Gate(), MemoryLedger()
    async with rig(ledger, answer=gate.answer, max_running_sagas=10 * MANY) as stage:
        for number in range(MANY):
            await start(stage, f"slow-{number}", "slow")
    again = Gate()
    next_ledger = MemoryLedger(ledger.store)
    async with rig(next_ledger, answer=again.answer, node=NodeId("node-2"), max_running_sagas=ROOM) as stage:
        await eventually(lambda: again.inside == SHARE, what="as many are driven as there is room for")
        for number in range(SHARE):
            await start(stage, f"quick-{number}", "quick")
            assert (await stage.end(f"quick-{number}")).saga.state is SagaState.COMMITTED
        assert again.inside == stage.running_sagas == SHARE
        again.open.set()
        for number in range(MANY):
            assert (await stage.end(f"slow-{number}")).saga.state is SagaState.COMMITTED
    assert again.most == SHARE


async def test_saga_in_backoff_yields_its_slot() -> None:
    """L1, L2."""
    tried: set[str] = set()

    async def answer(request: CallRequest) -> AttemptResult:
        tried.add(request.saga_id)
        return LOST if len(tried) < MANY else await succeed(request)

    async with rig(MemoryLedger(), answer=answer, max_running_sagas=ROOM) as stage:
        for number in range(MANY):
            await start(stage, f"s-{number}", "flaky")
        for number in range(MANY):
            assert (await stage.end(f"s-{number}")).saga.state is SagaState.COMMITTED


async def test_abort_bypasses_a_full_quota() -> None:
    """L1."""
    gate = Gate()
    async with rig(MemoryLedger(), answer=gate.answer, max_running_sagas=ROOM, sweep_interval_s=60.0) as stage:
        for number in range(2 * SHARE):
            await start(stage, f"slow-{number}", "slow")
        person = Actor(actor="unauthenticated:test", claimed_actor="ada", reason="a test")
        last = f"slow-{2 * SHARE - 1}"
        async with asyncio.timeout(10):
            await stage.engine.commands.abort(SagaId(last), person)
            assert (await stage.end(last)).saga.state is SagaState.COMPENSATED
        assert not stage.participants.sides(last)
        gate.open.set()


async def test_unreachable_participant_gets_only_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """L2."""
    monkeypatch.setattr(quotas, "PROBE_LIMIT", 2)
    answers = asyncio.Event()
    lost = 0

    async def answer(request: CallRequest) -> AttemptResult:
        nonlocal lost
        if answers.is_set():
            return await succeed(request)
        lost += 1
        return NOT_SENT

    async with rig(MemoryLedger(), answer=answer, max_running_sagas=ROOM) as stage:
        for number in range(MANY):
            await start(stage, f"s-{number}", "down")
        await eventually(lambda: lost > 5 * SHARE and stage.running_sagas <= 2, what="only a few try")
        answers.set()
        for number in range(MANY):
            assert (await stage.end(f"s-{number}")).saga.state is SagaState.COMMITTED


def nothing() -> None:
    """Ignore the callback."""


def free(room: Quotas, name: str) -> int:
    found = room.room(is_served=lambda _: False).room
    return found.left.get(quota_queue(name), found.each)


def test_consecutive_failures_throttle_and_each_reply_adds_a_slot() -> None:
    """L2: refusals and slot waits are not failures."""
    room = Quotas(100, SystemClock(), MemoryBudget(1 << 30), on_slots_freed=nothing)
    for answer in (LOST, NOT_SENT) * 5:
        room.record_answer("bank", OK)
        room.record_answer("bank", answer)
    for _ in range(20):
        room.record_answer("bank", WAITED)
        room.record_answer("shop", TRY_LATER)
    assert (free(room, "bank"), free(room, "shop")) == (100, 100)
    for _ in range(9):
        room.record_answer("bank", LOST)
    assert (free(room, "bank"), free(room, "shop")) == (quotas.PROBE_LIMIT, 100)
    room.record_answer("bank", OK)
    assert free(room, "bank") == quotas.PROBE_LIMIT + 1
    for _ in range(100):
        room.record_answer("bank", OK)
    assert free(room, "bank") == 100


def test_throttle_ends_when_a_service_gains_a_participant() -> None:
    """L1."""
    room = Quotas(100, SystemClock(), MemoryBudget(1 << 30), on_slots_freed=nothing)
    for _ in range(20):
        room.record_answer("shop.v1.ShopService", NOT_SENT)
    assert free(room, "shop.v1.ShopService") == quotas.PROBE_LIMIT
    found = room.room(is_served=lambda name: name == "shop.v1.ShopService").room
    assert found.left.get(quota_queue("shop.v1.ShopService"), found.each) == 100


def test_reservation_holds_one_slot_per_participant_until_released() -> None:
    """L2."""
    made: list[None] = []
    room = Quotas(2, SystemClock(), MemoryBudget(1 << 30), on_slots_freed=lambda: made.append(None))
    first, second, third = QuotaReservation(room), QuotaReservation(room), QuotaReservation(room)
    first.move(("bank", "shop"))
    second.move(("bank",))
    third.move(("bank", "shop"))
    assert (first.denied, second.denied, third.denied) == ((), (), ("bank",))
    assert (third.admits("shop"), third.admits("bank"), first.blocks_others) == (True, False, True)
    assert (first.waits_for(SAGA, first.names), second.waits_for(SAGA, second.names)) == (None, quota_queue("bank"))
    assert third.waits_for(SAGA, ("shop", "bank")) is None, "there is room in the shop"
    second.move(("bank",))
    assert not made
    second.move(("shop",))
    assert second.denied == ("shop",)
    assert made, "somebody waits for the bank, and there is room"
    assert third.admits("bank")
    for each in (first, second, third):
        each.release()
        each.release()
    assert free(room, "bank") == free(room, "shop") == 2


def test_backlog_stays_set_for_a_saga_queued_during_a_claim() -> None:
    """L1."""
    room = Quotas(10, SystemClock(), MemoryBudget(1 << 30), on_slots_freed=nothing)
    room.mark_backlog(("bank",))
    looked = room.room(is_served=lambda _: False)
    room.claimed(looked, {quota_queue("bank"): 10}, complete=True)
    assert room.is_backlogged("bank"), "it took all that there was room for: there may be more"
    room.claimed(looked, {quota_queue("bank"): 9}, complete=False)
    assert room.is_backlogged("bank"), "it was cut short"
    room.mark_backlog(("bank",))
    room.claimed(looked, {}, complete=True)
    assert room.is_backlogged("bank"), "one came since"
    room.claimed(room.room(is_served=lambda _: False), {}, complete=True)
    assert not room.is_backlogged("bank")


@pytest.mark.parametrize("slow", [("a1", "a2"), ("a1", "a2", "a3")])
async def test_several_hung_participants_leave_room_for_the_others(slow: tuple[str, ...]) -> None:
    """L2."""
    gate = Gate(*slow)
    async with rig(MemoryLedger(), answer=gate.answer, max_running_sagas=ROOM) as stage:
        for name in slow:
            for number in range(ROOM):
                await start(stage, f"{name}-{number}", name)
        assert stage.running_sagas < ROOM
        for number in range(ROOM):
            await start(stage, f"quick-{number}", "quick")
        for number in range(ROOM):
            assert (await stage.end(f"quick-{number}")).saga.state is SagaState.COMMITTED
        gate.open.set()
        for name in slow:
            for number in range(ROOM):
                assert (await stage.end(f"{name}-{number}")).saga.state is SagaState.COMMITTED

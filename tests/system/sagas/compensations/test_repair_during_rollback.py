"""HALT and CONTINUE with a dead letter that is settled while older compensations run."""

from __future__ import annotations

import asyncio

import pytest

from amends import CompensationFailurePolicy, Saga
from amends.v1 import saga_pb2
from tests.support.scenarios.shared import on_module_loop
from tests.support.timelines.participant import OK, REFUSE, Turn
from tests.support.timelines.sagas import GUARDED, SHORT, Timeline, undoable
from tests.support.timelines.stage import NewStage, Stage
from tests.support.waiting import eventually
from timeline.v1.timeline_pb2 import TimelineInput

pytestmark = [pytest.mark.timeline, on_module_loop]

COMPENSATED, COMPENSATING = saga_pb2.Saga.STATE_COMPENSATED, saga_pb2.Saga.STATE_COMPENSATING
FAILED = saga_pb2.Saga.STATE_COMPENSATION_FAILED
CONTINUE, HALT = CompensationFailurePolicy.CONTINUE, CompensationFailurePolicy.HALT


def definition(policy: CompensationFailurePolicy) -> Timeline:
    """One step, two parallel steps, then a rejected step."""
    saga: Timeline = Saga(f"v09-{policy.name.lower()}", input=TimelineInput, compensation_failure_policy=policy)
    first = undoable(saga, "a", GUARDED)
    sides = [undoable(saga, name, GUARDED, after=[first], undo_retry=SHORT) for name in ("b", "c")]
    undoable(saga, "d", GUARDED, after=sides)
    return saga


async def settle(stage: Stage, how: str) -> None:
    """Retry or resolve the dead letter of b's compensation."""
    letter = await stage.operator.open_letter("b", "compensation")
    if how == "resolved":
        await stage.operator.resolve(letter, "UNDONE_BY_HAND")
    else:
        stage.participant.does("b/compensation", OK)
        await stage.operator.retry(letter)


def undone(stage: Stage) -> list[str]:
    """The steps whose compensations were called, each once, in their order."""
    return list(dict.fromkeys(e.step for e in stage.journal.read() if e.direction == "compensation"))


@pytest.mark.parametrize("how", ["resolved", "retried"])
async def test_continue_compensates_past_dead_letter(new_stage: NewStage, how: str) -> None:
    """S4, S5: the saga is COMPENSATED only when both are settled."""
    works = asyncio.Event()
    async with new_stage() as stage:
        stage.participant.does("d/action", REFUSE)
        stage.participant.does("b/compensation", REFUSE)
        stage.participant.does("a/compensation", Turn(before=works))
        await stage.start(definition(CONTINUE))
        await eventually(lambda: bool(stage.journal.begun("a", "compensation")), what="the oldest is being undone")
        waits = await stage.get()
        assert (waits.state, waits.compensations_owed, waits.attention_required) == (COMPENSATING, 2, True)
        await settle(stage, how)
        assert (await stage.get()).state == COMPENSATING
        works.set()
        saga = await stage.once(lambda saga: saga.state == COMPENSATED)
        stage.verify(saga)
        assert len(stage.journal.begun("a", "compensation")) == 1
        assert stage.participant.effects("b") == (1 if how == "resolved" else 0)


@pytest.mark.parametrize("how", ["resolved", "retried"])
async def test_halt_blocks_earlier_compensations(new_stage: NewStage, how: str) -> None:
    """S4, S5: they wait for the dead letter and for running parallel compensations."""
    works = asyncio.Event()
    async with new_stage() as stage:
        stage.participant.does("d/action", REFUSE)
        stage.participant.does("b/compensation", REFUSE)
        stage.participant.does("c/compensation", Turn(before=works))
        await stage.start(definition(HALT))
        await stage.operator.open_letter("b", "compensation")
        await settle(stage, how)
        await stage.once(lambda saga: not saga.attention_required)
        assert not stage.journal.begun("a", "compensation")
        works.set()
        saga = await stage.once(lambda saga: saga.state == COMPENSATED)
        stage.verify(saga)
        assert undone(stage)[-1] == "a"


@pytest.mark.slow
async def test_halt_waits_for_operator(new_stage: NewStage) -> None:
    """S4: the saga is COMPENSATION_FAILED and counts the compensations owed."""
    async with new_stage() as stage:
        stage.participant.does("d/action", REFUSE)
        stage.participant.does("b/compensation", REFUSE)
        await stage.start(definition(HALT))
        saga = await stage.once(lambda saga: saga.state == FAILED)
        stage.verify(saga)
        assert saga.compensations_owed == 2
        assert sorted(undone(stage)) == ["b", "c"]
        await settle(stage, "retried")
        saga = await stage.once(lambda saga: saga.state == COMPENSATED)
        stage.verify(saga)
        assert [stage.participant.effects(step) for step in "abcd"] == [0, 0, 0, 0]

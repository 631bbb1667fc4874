"""A rollback begins while a call is in flight."""

from __future__ import annotations

import asyncio
import time

import pytest

from amends.v1 import saga_pb2
from tests.support.scenarios.shared import on_module_loop
from tests.support.timelines.network import Fate
from tests.support.timelines.participant import FAIL, OK, REFUSE, Turn
from tests.support.timelines.sagas import GUARDED, KEYED, LONG, Timeline, timeline, undoable
from tests.support.timelines.stage import NewStage, Stage
from tests.support.timelines.stores import Code
from tests.support.waiting import eventually

pytestmark = [pytest.mark.timeline, on_module_loop]

COMPENSATED, COMPENSATING = saga_pb2.Saga.STATE_COMPENSATED, saga_pb2.Saga.STATE_COMPENSATING
GRACE_S = 0.5
SOON_S = 10.0
"""Much longer than the grace period, and half of the call's timeout."""


def definition() -> Timeline:
    """One step, then two parallel steps."""
    saga = timeline("v08")
    first = undoable(saga, "a", GUARDED)
    undoable(saga, "b", GUARDED, after=[first])
    undoable(saga, "c", GUARDED, after=[first])
    return saga


async def begin_to_roll_back(stage: Stage, how: str, until: asyncio.Event) -> None:
    """Reject c or abort the saga while b is in flight."""
    if how == "sibling":
        stage.participant.does("c/action", Turn(before=until, instead=REFUSE.instead))
    await stage.start(definition())
    await eventually(lambda: bool(stage.journal.begun("b")), what="b is in flight")
    if how == "sibling":
        until.set()
    else:
        await eventually(lambda: stage.participant.ever("c") == 1, what="c is done")
        aborted = await stage.operator.abort()
        assert aborted.abort_requested
    await stage.once(lambda saga: saga.state == COMPENSATING)


@pytest.mark.parametrize("how", ["abort", "sibling"])
@pytest.mark.parametrize("landing", [OK, REFUSE, FAIL], ids=["succeeds", "refused", "lost"])
async def test_compensations_wait_for_in_flight_call(new_stage: NewStage, how: str, landing: Turn) -> None:
    """S4, S5, S10: the call is then compensated if it may have run, and never retried."""
    lands, refused = asyncio.Event(), asyncio.Event()
    async with new_stage(abort_grace_s=20) as stage:
        stage.participant.does("b/action", Turn(before=lands, instead=landing.instead))
        await begin_to_roll_back(stage, how, refused)
        assert not [entry for entry in stage.journal.read() if entry.direction == "compensation"]
        lands.set()
        saga = await stage.wait_at_rest()
        assert (saga.state, saga.unproven) == (COMPENSATED, False)
        undone = {entry.step for entry in stage.journal.read() if entry.direction == "compensation"}
        assert undone == {"a"} | ({"b"} if landing is not REFUSE else set()) | ({"c"} if how == "abort" else set())
        assert len(stage.journal.begun("b")) == 1
        assert saga.failure.reason == ("ABORTED" if how == "abort" else "FAILED_PRECONDITION")
        assert [stage.participant.effects(step) for step in "abc"] == [0, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["abort", "sibling"])
async def test_call_is_cancelled_after_grace_period(new_stage: NewStage, how: str) -> None:
    """S4, S5: it is compensated, and the barrier rejects the late request."""
    async with new_stage(abort_grace_s=GRACE_S) as stage:
        stage.network.does("b/action", Fate.HELD)
        await begin_to_roll_back(stage, how, asyncio.Event())
        begun_s = time.monotonic()
        saga = await stage.wait_at_rest()
        assert time.monotonic() - begun_s < SOON_S, "it was cancelled, not left to its deadline"
        assert (saga.state, saga.unproven) == (COMPENSATED, False)
        assert len(stage.journal.begun("b", "compensation")) == 1
        assert await stage.network.deliver("b/action") == [Code.FAILED_PRECONDITION]
        assert [stage.participant.effects(step) for step in "abc"] == [0, 0, 0]
        assert stage.participant.ever("b") == 0


async def test_an_abort_while_the_only_call_is_in_flight(new_stage: NewStage) -> None:
    """S10: the abort is accepted, also when repeated before and after the end."""
    lands = asyncio.Event()
    saga = timeline("v08-alone")
    undoable(saga, "a", KEYED, retry=LONG)
    async with new_stage(abort_grace_s=20) as stage:
        stage.participant.does("a/action", Turn(before=lands))
        await stage.start(saga)
        await eventually(lambda: bool(stage.journal.begun("a")), what="a is in flight")
        for _ in range(2):
            assert (await stage.operator.abort()).abort_requested
        lands.set()
        found = await stage.wait_at_rest()
        assert (found.state, found.unproven, found.failure.reason) == (COMPENSATED, False, "ABORTED")
        assert (await stage.operator.abort()).state == COMPENSATED
        assert (stage.participant.ever("a"), stage.participant.effects("a")) == (1, 0)
        assert [entry.verb for entry in await stage.operator.audit()] == ["AbortSaga"]

"""No pivot, a retriable step, and an abort."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from amends.v1 import saga_pb2
from tests.support.api.refusals import refused
from tests.support.scenarios.shared import on_module_loop
from tests.support.timelines.participant import Turn
from tests.support.timelines.sagas import ATTEMPT, GUARDED, LONG, Timeline, timeline, undoable
from tests.support.timelines.stage import NewStage
from tests.support.waiting import eventually

pytestmark = [pytest.mark.timeline, on_module_loop]

PAST_POINT = (grpc.StatusCode.FAILED_PRECONDITION, "PAST_POINT_OF_NO_RETURN")


def definition() -> Timeline:
    """A step, and a retriable one: with its intent the saga passes the point of no return."""
    saga = timeline("v10")
    undoable(saga, "a", GUARDED)
    saga.retriable("r", GUARDED.do(name="r"), timeout=ATTEMPT, retry=LONG)
    return saga


async def test_abort_before_retriable_step_is_accepted(new_stage: NewStage) -> None:
    """S6, S10."""
    works = asyncio.Event()
    async with new_stage() as stage:
        stage.participant.does("a/action", Turn(before=works))
        await stage.start(definition())
        await eventually(lambda: bool(stage.journal.begun("a")), what="a is in flight")
        aborted = await stage.operator.abort()
        assert (aborted.abort_requested, aborted.point_of_no_return_passed) == (True, False)
        works.set()
        assert (await stage.wait_at_rest()).state == saga_pb2.Saga.STATE_COMPENSATED
        assert not stage.journal.begun("r")
        assert (stage.participant.ever("a"), stage.participant.effects("a")) == (1, 0)


async def test_abort_after_retriable_intent_is_refused(new_stage: NewStage) -> None:
    """S6, S10."""
    works = asyncio.Event()
    async with new_stage() as stage:
        stage.participant.does("r/action", Turn(before=works))
        await stage.start(definition())
        await eventually(lambda: bool(stage.journal.begun("r")), what="r is in flight")
        before = await stage.get()
        for _ in range(2):
            refusal = await refused(stage.operator.abort())
            assert (refusal.code, refusal.reason) == PAST_POINT
        assert await stage.get() == before
        works.set()
        assert (await stage.wait_at_rest()).state == saga_pb2.Saga.STATE_COMMITTED
        refusal = await refused(stage.operator.abort())
        assert (refusal.code, refusal.reason) == PAST_POINT
        assert not await stage.operator.audit()
        assert (stage.participant.effects("a"), stage.participant.effects("r")) == (1, 1)

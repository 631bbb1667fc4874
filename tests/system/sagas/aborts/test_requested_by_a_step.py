"""The pivot succeeds and requests an abort."""

from __future__ import annotations

from datetime import timedelta

import pytest

from amends.v1 import saga_pb2
from tests.support.scenarios.shared import on_module_loop
from tests.support.timelines.network import Fate
from tests.support.timelines.participant import OK, Turn
from tests.support.timelines.sagas import ATTEMPT, GUARDED, LONG, SILENT, Timeline, timeline, undoable
from tests.support.timelines.stage import NewStage

pytestmark = [pytest.mark.timeline, on_module_loop]

ASKS = Turn(abort="the stock is wrong after all")


def definition(timeout: timedelta = ATTEMPT) -> Timeline:
    """A step, the pivot, and a retriable step."""
    saga = timeline("v07")
    undoable(saga, "a", GUARDED)
    saga.pivot("p", GUARDED.do(name="p"), timeout=timeout, retry=LONG)
    saga.retriable("r", GUARDED.do(name="r"), timeout=timeout, retry=LONG)
    return saga


@pytest.mark.parametrize("step", ["p", "r"])
@pytest.mark.parametrize("fates", [(Fate.PASS,), (Fate.UNHEARD, Fate.PASS)], ids=["heard", "repeated"])
async def test_late_abort_only_opens_dead_letter(new_stage: NewStage, step: str, fates: tuple[Fate, ...]) -> None:
    """S6: the saga commits, also when the abort comes with a retried call."""
    async with new_stage() as stage:
        stage.participant.does(f"{step}/action", ASKS)
        stage.network.does(f"{step}/action", *fates)
        await stage.start(definition(ATTEMPT if fates == (Fate.PASS,) else SILENT))
        saga = await stage.once(lambda saga: saga.state != saga_pb2.Saga.STATE_RUNNING)
        stage.verify(saga)
        assert saga.state == saga_pb2.Saga.STATE_COMMITTED
        assert saga.attention_required
        assert [(each.step, each.reason, each.last_error) for each in saga.dead_letters] == [
            (step, saga_pb2.DeadLetter.REASON_ABORT_TOO_LATE, ASKS.abort)
        ]


async def test_abort_before_pivot_rolls_back(new_stage: NewStage) -> None:
    """S4: the requesting step is compensated too."""
    async with new_stage() as stage:
        stage.participant.does("a/action", ASKS, OK)
        await stage.start(definition())
        saga = await stage.wait_at_rest()
        assert (saga.state, saga.failure.reason) == (saga_pb2.Saga.STATE_COMPENSATED, "ABORTED_BY_STEP")
        assert saga.failure.message == ASKS.abort
        assert (stage.participant.ever("a"), stage.participant.effects("a")) == (1, 0)
        assert not stage.journal.begun("p")

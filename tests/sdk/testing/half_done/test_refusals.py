"""A refusal after a checkpoint rolls the part back, with the handler's own reason and message (S4)."""

import asyncio
from dataclasses import dataclass
from functools import partial

import httpx
import pytest

from amends import (
    Committed,
    Compensated,
    CompensationFailed,
    Rejected,
    RunningSaga,
    Saga,
    Service,
    StepFailed,
    current_step,
    not_,
)
from amends.http import send
from amends.testing import OperatorRequiredError
from tests.sdk.testing.half_done.rehearsals import HEARTBEAT, HOURS, pieces, result_of, started
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

FINDS_NOTHING = {"has_lookup": True}
ACCEPTS_A_PART = {"has_lookup": True, "found": True}


@dataclass
class Video:
    name: str = "holiday"


class Studio:
    """A long step that runs `work`, and three sagas that call it. Its lookup, if any, returns `found`."""

    def __init__(self, work, *, has_lookup=False, found=None, **options):
        self.service = Service("half_done.Studio", barrier=False, ignore_database_writes=True)
        self.undo_count = 0

        @self.service.step(heartbeat=HEARTBEAT, **options)
        async def transcode() -> bool:
            return await work()

        async def find_video() -> bool | None:
            return found

        async def remove() -> None:
            self.undo_count += 1

        if has_lookup:
            transcode.lookup(find_video)
        if options.get("compensation") is not False:
            transcode.compensate(remove)

        @self.service.saga(timeout=HOURS)
        async def publish(saga: RunningSaga, video: Video) -> None:
            await saga.call(transcode())

        @self.service.saga(timeout=HOURS)
        async def try_to_publish(saga: RunningSaga, video: Video) -> str:
            try:
                await saga.try_call(transcode())
            except StepFailed as failed:
                return failed.message
            return "published"

        declared = Saga("declared", input=Video, timeout=HOURS)
        declared.step("transcode", transcode(), rejected_if=not_)
        self.sagas = {"function": publish, "tried": try_to_publish, "declared": declared}

    async def run(self, kind="function"):
        return await result_of(self.service, self.sagas[kind], Video())


def corruption():
    return Rejected("the file is corrupt", reason="BAD_MEDIA", metadata={"frame": "7"})


async def refuse():
    async for number in pieces(10):
        if number == 5:
            raise corruption()


async def fail_without_a_report():
    await asyncio.sleep(1)
    raise corruption()


async def sibling(*, reports):
    for _ in range(20):
        if reports:
            current_step().report()
        await asyncio.sleep(0.7)


async def refuse_in_a_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(refuse())
        group.create_task(sibling(reports=True))


async def refuse_in_report_while():
    current_step().report(checkpoint=1)
    await current_step().report_while(fail_without_a_report())


async def refuse_in_gather():
    await asyncio.gather(refuse(), sibling(reports=True))


async def refuse_in_gather_without_reports():
    current_step().report(checkpoint=1)
    await asyncio.gather(fail_without_a_report(), sibling(reports=False))


async def refuse_after_a_hang():
    if current_step().attempt == 1:
        await asyncio.sleep(60)
    await refuse()


async def refuse_after_writes_of_send():
    transport = httpx.MockTransport(lambda _: httpx.Response(200))
    async with httpx.AsyncClient(base_url="https://store.example", transport=transport) as api:
        async for number in pieces(5):
            await send(api, "POST", "/segments", json=number, name=f"segment-{number}")
    raise corruption()


def assert_is_the_handlers_refusal(failure):
    assert failure.reason == "BAD_MEDIA"
    assert failure.message == "the file is corrupt"
    assert dict(failure.metadata) == {"frame": "7"}


@pytest.mark.parametrize(
    ("work", "is_unproven"),
    [
        (refuse, False),
        (refuse_in_a_task_group, False),
        (refuse_in_report_while, False),
        (refuse_after_writes_of_send, False),
        (refuse_in_gather, True),
        (refuse_in_gather_without_reports, True),
        (refuse_after_a_hang, True),
    ],
)
@on_virtual_time
async def test_refusal_is_a_clean_rollback_only_if_all_of_the_work_has_ended(work, is_unproven):
    studio = Studio(work)

    result = await studio.run()

    assert isinstance(result, Compensated)
    assert result.unproven == is_unproven
    assert studio.undo_count == 1
    assert_is_the_handlers_refusal(result.failure)


@on_virtual_time
async def test_refusal_with_nothing_to_undo_is_a_clean_rollback():
    result = await Studio(refuse, compensation=False).run()

    assert isinstance(result, Compensated)
    assert not result.unproven
    assert_is_the_handlers_refusal(result.failure)


@on_virtual_time
async def test_function_can_catch_the_refusal_and_commit():
    studio = Studio(refuse)

    result = await studio.run("tried")

    assert isinstance(result, Committed)
    assert result.output == "the file is corrupt"
    assert not result.unproven
    assert studio.undo_count == 1


async def refuse_after_a_deployment(checkpoint):
    """A deployment stops the first attempt at this checkpoint. The sixth piece is corrupt."""
    step = current_step()
    async for number in pieces(10):
        if number == 5:
            raise corruption()
        if number + 1 == checkpoint:
            step.state.reports.must_stop = True  # A rehearsal can crash a worker, but cannot shut it down.


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["function", "declared"])
@pytest.mark.parametrize(
    ("checkpoint", "options"),
    [
        pytest.param(None, {}, id="plain"),
        pytest.param(None, FINDS_NOTHING, id="the lookup finds nothing"),
        pytest.param(None, ACCEPTS_A_PART, id="the lookup accepts the part"),
        pytest.param(2, {}, id="a deployment"),
        pytest.param(2, FINDS_NOTHING, id="a deployment, and the lookup finds nothing"),
        pytest.param(2, ACCEPTS_A_PART, id="a deployment, and the lookup accepts the part"),
        pytest.param(5, {}, id="a deployment at the bad piece"),
        pytest.param(5, FINDS_NOTHING, id="a deployment at the bad piece, and the lookup finds nothing"),
    ],
)
@on_virtual_time
async def test_refusal_keeps_its_reason(kind, checkpoint, options):
    studio = Studio(partial(refuse_after_a_deployment, checkpoint), **options)

    result = await studio.run(kind)

    assert isinstance(result, Compensated)
    assert not result.unproven
    assert studio.undo_count == 1
    assert_is_the_handlers_refusal(result.failure)


@pytest.mark.slow
@on_virtual_time
async def test_refusal_without_a_new_checkpoint_does_not_overrule_the_lookup():
    """The stopped attempt may have finished the work before its last report, which would explain the refusal."""
    with pytest.raises(OperatorRequiredError, match="transcode OUTCOME_UNKNOWN"):
        await Studio(partial(refuse_after_a_deployment, 5), **ACCEPTS_A_PART).run()


@pytest.mark.parametrize("options", [{}, ACCEPTS_A_PART], ids=["no lookup", "a lookup"])
@on_virtual_time
async def test_response_that_matches_rejected_if_after_a_checkpoint_is_a_clean_rollback(options):
    async def decline():
        async for _ in pieces(5):
            pass
        return False

    studio = Studio(decline, **options)

    result = await studio.run("declared")

    assert isinstance(result, Compensated)
    assert not result.unproven
    assert studio.undo_count == 1


@on_virtual_time
async def test_compensation_and_lookup_that_read_the_checkpoint_fail():
    service = Service("half_done.Copy", barrier=False)
    checkpoints = []

    @service.step(heartbeat=HEARTBEAT)
    async def copy() -> bool:
        async for _ in pieces(3):
            pass
        raise KeyError("file")

    @copy.lookup
    async def find_copy() -> bool | None:
        checkpoints.append(current_step().last_checkpoint(int))

    @copy.compensate
    async def remove() -> None:
        checkpoints.append(current_step().last_checkpoint(int))

    @service.saga(timeout=HOURS)
    async def migrate(saga: RunningSaga) -> None:
        await saga.call(copy())

    async with started(service, migrate(), allow_failed_runs=True) as (rehearsal, handle):
        saga = await rehearsal.settled(handle.saga_id)

    assert checkpoints == []
    assert isinstance(handle.end(saga), CompensationFailed)
    assert any("the compensation of step copy reads last_checkpoint()" in call.last_error for call in saga.intents)

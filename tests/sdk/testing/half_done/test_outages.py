"""A long step outlasts what a loop of short steps outlasts, and one that makes no progress still ends (S12, L1)."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import httpx
import pytest

from amends import (
    Committed,
    Compensated,
    OnUnknown,
    Rejected,
    Retry,
    RunningSaga,
    Service,
    StepGivenUp,
    TryLater,
    current_step,
)
from amends.http import send
from amends.testing import monotonic
from amends.v1.saga_pb2 import OUTCOME_NOT_SENT
from tests.sdk.testing.half_done.rehearsals import (
    HEARTBEAT,
    HOURS,
    action_of,
    dead_letter_of,
    pieces,
    result_of,
    started,
)
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

MAILS = 40
MAIL_S = 5


class Campaign:
    """Sends mails through a vendor, who gives `answer` during the outages. Those are pairs of seconds."""

    def __init__(self, outages, answer):
        self.service = Service("half_done.Mail", barrier=False, ignore_database_writes=True)
        self.sent = []
        began_s = monotonic()

        async def vendor(request):
            await asyncio.sleep(MAIL_S)
            if any(start_s <= monotonic() - began_s < end_s for start_s, end_s in outages):
                return httpx.Response(answer)
            self.sent.append(int(request.content))
            return httpx.Response(200)

        api = httpx.AsyncClient(base_url="https://mail.example", transport=httpx.MockTransport(vendor))

        @self.service.step(heartbeat=timedelta(seconds=30), compensation=False)
        async def mail_all() -> None:
            async for number in pieces(MAILS, piece_s=0):
                await send(api, "POST", "/mails", json=number, name=f"mail-{number}")

        @self.service.saga(timeout=HOURS)
        async def campaign(saga: RunningSaga) -> None:
            await saga.call(mail_all())

        self.call = campaign()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outages", "status"),
    [([(50, 350)], 429), ([(20, 35), (65, 80), (110, 125), (155, 170), (200, 215)], 500)],
    ids=["429 for five minutes", "five outages of 15 s"],
)
@on_virtual_time
async def test_step_that_writes_with_send_outlasts_its_vendors_outages(outages, status):
    campaign = Campaign(outages, status)

    result = await result_of(campaign.service, campaign.call)

    assert isinstance(result, Committed)
    assert not result.unproven
    assert campaign.sent == list(range(MAILS))


@pytest.mark.slow
@pytest.mark.parametrize("abort_s", [54, 100], ids=["after the first 429", "after later ones"])
@on_virtual_time
async def test_abort_during_429s_after_writes_of_send_is_a_clean_rollback(abort_s):
    campaign = Campaign([(48, 1_000)], 429)

    async with started(campaign.service, campaign.call) as (_, handle):
        await asyncio.sleep(abort_s)
        await handle.abort("cancelled")
        result = await handle.wait()

    assert isinstance(result, Compensated)
    assert not result.unproven
    assert campaign.sent == list(range(9))


class Mirror:
    """Copies ten files. It raises `refusal()` at the sixth, until a test sets that to None."""

    def __init__(self, refusal, *, files_per_checkpoint=1):
        self.service = Service("half_done.Mirror", barrier=False)
        self.refusal = refusal
        self.files = set()

        @self.service.step(heartbeat=HEARTBEAT)
        async def copy() -> None:
            step = current_step()
            for number in range(step.last_checkpoint(int) or 0, 10):
                await asyncio.sleep(1)
                if number == 5 and self.refusal:
                    raise self.refusal()
                self.files.add(number)
                step.report(checkpoint=None if (number + 1) % files_per_checkpoint else number + 1)

        @copy.compensate
        async def remove() -> None:
            self.files.clear()

        @self.service.saga(timeout=HOURS)
        async def mirror(saga: RunningSaga) -> None:
            await saga.call(copy())

        @self.service.saga(timeout=timedelta(minutes=10))
        async def mirror_anywhere(saga: RunningSaga) -> str:
            try:
                await saga.try_call(copy(), on_unknown=OnUnknown.COMPENSATE)
            except StepGivenUp:
                return "second mirror"
            return "first mirror"

        self.saga = mirror
        self.trying_saga = mirror_anywhere


def outage():
    return TryLater("the mirror is down")


def poll():
    return TryLater("the mirror is indexing", timedelta(seconds=10), polling=True)


@pytest.mark.parametrize(("refusal", "reason"), [(outage, ""), (poll, "POLLING")])
@on_virtual_time
async def test_try_later_after_a_checkpoint_waits_as_it_does_for_any_step(refusal, reason):
    mirror = Mirror(refusal)

    async with started(mirror.service, mirror.saga()) as (_, handle):
        await asyncio.sleep(120)
        mirror.refusal = None
        result = await handle.wait()
        *refused, _ = (await action_of(handle, "copy")).attempts

    assert isinstance(result, Committed)
    assert not result.unproven
    assert mirror.files == set(range(10))
    assert {attempt.outcome for attempt in refused} == {OUTCOME_NOT_SENT}
    assert {attempt.error_reason for attempt in refused} == {reason}


@pytest.mark.slow
@pytest.mark.parametrize("refusal", [outage, poll])
@pytest.mark.parametrize("files_per_checkpoint", [1, 4])
@pytest.mark.parametrize("abort_s", [5.5, 8, 20])
@on_virtual_time
async def test_abort_during_an_outage_compensates_the_part(refusal, files_per_checkpoint, abort_s):
    mirror = Mirror(refusal, files_per_checkpoint=files_per_checkpoint)

    async with started(mirror.service, mirror.saga()) as (_, handle):
        await asyncio.sleep(abort_s)
        copied_count = len(mirror.files)
        await handle.abort("cancelled")
        result = await handle.wait()

    assert copied_count == 5
    assert isinstance(result, Compensated)
    assert not result.unproven
    assert mirror.files == set()


@pytest.mark.slow
@on_virtual_time
async def test_tried_step_is_compensated_in_a_long_outage_so_that_its_function_can_fall_back():
    mirror = Mirror(outage)

    result = await result_of(mirror.service, mirror.trying_saga())

    assert isinstance(result, Committed)
    assert result.output == "second mirror"
    assert not result.unproven
    assert mirror.files == set()


@pytest.mark.slow
@on_virtual_time
async def test_step_that_fails_after_every_second_page_finishes_in_time():
    """A backoff that did not count the time in which the step works would let this saga time out."""
    service = Service("half_done.Quota", barrier=False)

    @service.step(heartbeat=HEARTBEAT, compensation=False)
    async def export() -> None:
        first = current_step().last_checkpoint(int) or 0
        async for number in pieces(60):
            if number == first + 2:
                raise ConnectionError("the vendor closes each connection after two pages")

    @service.saga(timeout=timedelta(minutes=2))
    async def report(saga: RunningSaga) -> None:
        await saga.call(export())

    result = await result_of(service, report())

    assert isinstance(result, Committed)
    assert not result.unproven


@pytest.mark.parametrize("has_news", [True, False], ids=["checkpoints", "reports without news"])
@on_virtual_time
async def test_step_that_works_again_after_a_crash_is_not_listed_as_failing_or_stalled(has_news):
    service = Service("half_done.Health", barrier=False)

    @service.step(heartbeat=HEARTBEAT, compensation=False)
    async def convert() -> None:
        async for _ in pieces(100 if has_news else 0):
            pass
        await current_step().report_while(asyncio.sleep(100))

    @service.saga(timeout=HOURS)
    async def publish(saga: RunningSaga) -> None:
        await saga.call(convert())

    async with started(service, publish()) as (rehearsal, handle):
        await asyncio.sleep(3)
        await rehearsal.restart("worker")
        await asyncio.sleep(1)
        crashed = await action_of(handle, "convert")

        await asyncio.sleep(75)
        resumed = await action_of(handle, "convert")
        failing = [saga async for saga in rehearsal.client.list(failing_method=resumed.method)]
        stalled = [saga async for saga in rehearsal.client.list(stalled_for=timedelta(seconds=10), without_waits=True)]

    assert crashed.last_error
    assert resumed.attempt_count == 2
    assert resumed.last_error == ""
    assert failing == []
    assert stalled == []


@dataclass
class Position:
    number: int
    saved_s: float


def import_with_a_bad_row(clock):
    """Return a service and a call of its saga, whose step always fails at the same row and saves `clock()`."""
    service = Service("half_done.Poison", barrier=False)

    @service.step(heartbeat=HEARTBEAT)
    async def load() -> None:
        step = current_step()
        step.report(checkpoint=Position(5, clock()))
        await asyncio.sleep(1)
        raise KeyError("row")

    @service.saga(timeout=HOURS)
    async def migrate(saga: RunningSaga) -> None:
        await saga.pivot(load(), retry=Retry(maximum_attempts=3))

    return service, migrate()


@on_virtual_time
async def test_step_that_repeats_its_checkpoint_spends_its_budget_and_gets_no_notice():
    async with started(*import_with_a_bad_row(lambda: 0.0)) as (rehearsal, handle):
        await dead_letter_of(rehearsal, handle)
        action = await action_of(handle, "load")

    assert action.attempt_count == 4  # The first has moved the checkpoint.
    assert rehearsal.notices == []


@pytest.mark.provokes("restless-checkpoint")
@on_virtual_time
async def test_checkpoint_that_holds_a_time_backs_off_and_gets_a_notice():
    async with started(*import_with_a_bad_row(monotonic)) as (rehearsal, handle):
        await asyncio.sleep(120)
        action = await action_of(handle, "load")

    assert action.attempt_count < 6 + 120 / 2.5  # From the seventh attempt on, they start at least 2.5 s apart.
    (notice,) = rehearsal.notices
    assert notice.code == "restless-checkpoint"
    assert "step load still fails in attempt 20" in notice


def transcode_with_restarts(error, restart_count):
    """Return a service and a call of its saga. The worker's first shutdowns kill the subprocess of its step."""
    service = Service("half_done.Restarts", barrier=False)

    @service.step(heartbeat=HEARTBEAT, compensation=False)
    async def transcode() -> None:
        step = current_step()
        shutdown = step.state.reports.shutdown  # A rehearsal can crash a worker, but cannot shut it down.
        shutdown.clear()
        await step.report_while(asyncio.sleep(10))
        if step.attempt <= restart_count:
            shutdown.set()
            raise error

    @service.saga(timeout=HOURS)
    async def publish(saga: RunningSaga) -> None:
        await saga.call(transcode(), retry=Retry(maximum_attempts=2))
        await saga.sleep("review", timedelta(minutes=1))

    return service, publish()


each_error = pytest.mark.parametrize(
    ("error", "proves_stop"),
    [(RuntimeError("ffmpeg ended with status -15"), False), (Rejected("the file is corrupt"), True)],
    ids=["error", "Rejected"],
)


@each_error
@on_virtual_time
async def test_failure_during_a_shutdown_spends_no_budget(error, proves_stop):
    async with started(*transcode_with_restarts(error, restart_count=5)) as (_, handle):
        result = await handle.wait()
        *interrupted, _ = (await action_of(handle, "transcode")).attempts

    assert isinstance(result, Committed)
    assert [attempt.error_reason == "AMENDS_STOPPED" for attempt in interrupted] == [proves_stop] * 5


@pytest.mark.slow
@each_error
@on_virtual_time
async def test_only_a_refusal_during_a_shutdown_proves_a_stop(error, proves_stop):
    async with started(*transcode_with_restarts(error, restart_count=1)) as (_, handle):
        await asyncio.sleep(40)
        await handle.abort("cancelled")
        result = await handle.wait()

    assert isinstance(result, Compensated)
    assert result.unproven != proves_stop

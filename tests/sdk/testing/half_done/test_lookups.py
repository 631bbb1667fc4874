"""A lookup must not make half of a long step count as done, and must still find the work that is finished (S3)."""

import asyncio
from datetime import timedelta

import pytest

from amends import Committed, Compensated, OnUnknown, Rejected, RunningSaga, Service, current_step
from amends.testing import Answer, NoFault, Outcome
from tests.sdk.testing.half_done.rehearsals import HEARTBEAT, HOURS, dead_letter_of, pieces, result_of, started
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

ROWS = 20
BAD_ROW = 10


async def raise_key_error():
    raise KeyError("row")


async def reject():
    raise Rejected("bad row", reason="BAD_ROW")


async def hang():
    await asyncio.sleep(1_000)


class Import:
    """An import that meets `trouble` at one row. Its lookup succeeds if it finds `found_count` rows."""

    def __init__(self, trouble, kind="call", *, found_count=1, needs_response=False, **options):
        self.service = Service("half_done.Import", barrier=False)
        self.trouble = trouble
        self.rows = []

        @self.service.step(heartbeat=HEARTBEAT)
        async def load() -> str:
            async for number in pieces(ROWS):
                if number == BAD_ROW and self.trouble:
                    await self.trouble()
                self.rows.append(number)
            return "catalogue"

        @load.lookup
        async def find_import() -> str | None:
            return "catalogue" if len(self.rows) >= found_count else None

        async def drop_by_name(name: str) -> None:
            assert name == "catalogue"
            self.rows.clear()

        async def drop() -> None:
            self.rows.clear()

        if needs_response:
            drop_step = self.service.step(drop_by_name)
            options["compensation"] = lambda name: drop_step(name)  # noqa: PLW0108 - a step would get the request
        else:
            load.compensate(drop)

        @self.service.saga(timeout=HOURS)
        async def migrate(saga: RunningSaga) -> None:
            await getattr(saga, kind)(load(), **options)

        self.call = migrate()


@pytest.mark.parametrize("trouble", [raise_key_error, pytest.param(hang, marks=pytest.mark.slow)])
@on_virtual_time
async def test_step_parks_if_a_lookup_accepts_the_part_of_a_failed_step(trouble):
    load = Import(trouble)

    async with started(load.service, load.call) as (rehearsal, handle):
        letter = await dead_letter_of(rehearsal, handle)

    assert letter.step == "load"
    assert len(load.rows) == BAD_ROW


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"at_most_once": True}], ids=["resumed", "at most once"])
@on_virtual_time
async def test_step_parks_if_a_lookup_accepts_the_part_of_a_step_that_kills_its_worker(options):
    async def crash():
        rehearsal.later(rehearsal.restart("worker"))
        await hang()

    load = Import(crash, **options)

    async with started(load.service, load.call) as (rehearsal, handle):
        letter = await dead_letter_of(rehearsal, handle)

    assert letter.step == "load"
    assert set(load.rows) == set(range(BAD_ROW))


@pytest.mark.slow
@on_virtual_time
async def test_refusal_after_a_crash_does_not_overrule_the_lookup():
    """Nobody knows how far the first attempt came, so it may have finished the work."""
    load = Import(reject)

    async with started(load.service, load.call) as (rehearsal, handle):
        await asyncio.sleep(5)
        await rehearsal.restart("worker")
        letter = await dead_letter_of(rehearsal, handle)

    assert letter.step == "load"
    assert load.rows


@pytest.mark.slow
@on_virtual_time
async def test_lookup_that_counts_the_rows_lets_a_failed_step_roll_back():
    load = Import(raise_key_error, found_count=ROWS)

    result = await result_of(load.service, load.call)

    assert isinstance(result, Compensated)
    assert load.rows == []


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("call", {}),
        ("call", {"needs_response": True}),
        ("try_call", {"needs_response": True, "on_unknown": OnUnknown.COMPENSATE}),
    ],
    ids=["plain", "the compensation needs the response", "tried"],
)
@on_virtual_time
async def test_refusal_overrules_a_lookup_that_accepts_the_part(kind, options):
    load = Import(reject, kind, **options)

    result = await result_of(load.service, load.call)

    assert isinstance(result, Compensated)
    assert result.reason == "BAD_ROW"
    assert not result.unproven
    assert load.rows == []


@on_virtual_time
async def test_refused_pivot_waits_for_an_operator_whose_retry_resumes_it():
    load = Import(reject, "pivot")

    async with started(load.service, load.call) as (rehearsal, handle):
        letter = await dead_letter_of(rehearsal, handle)
        load.trouble = None
        await rehearsal.retry(letter.dead_letter_id)
        result = await handle.wait()

    assert letter.last_error.startswith("bad row (its lookup finds work that may be only a part")
    assert isinstance(result, Committed)
    assert not result.unproven
    assert load.rows == list(range(ROWS))


@pytest.mark.slow
@on_virtual_time
async def test_pivot_that_is_refused_again_after_an_operators_retry_parks_again():
    load = Import(reject, "pivot")

    async with started(load.service, load.call) as (rehearsal, handle):
        letter = await dead_letter_of(rehearsal, handle)
        await rehearsal.retry(letter.dead_letter_id)
        second = await dead_letter_of(rehearsal, handle)

    assert second.dead_letter_id != letter.dead_letter_id
    assert len(load.rows) == BAD_ROW


@on_virtual_time
async def test_lookup_that_finds_nothing_keeps_the_checkpoint_for_an_operators_retry():
    load = Import(raise_key_error, "pivot", found_count=ROWS)

    async with started(load.service, load.call) as (rehearsal, handle):
        letter = await dead_letter_of(rehearsal, handle)
        load.trouble = None
        await rehearsal.retry(letter.dead_letter_id)
        result = await handle.wait()

    assert isinstance(result, Committed)
    assert load.rows == list(range(ROWS))


class LosesReplies(NoFault):
    """Loses the replies of the upload's first attempts."""

    def __init__(self, count):
        self.count = count

    async def call(self, site, send):
        answer = await send()
        if (site.step, site.direction) == ("upload", "action") and site.attempt <= self.count:
            return Answer(outcome=Outcome.UNKNOWN, status_code="UNAVAILABLE", message="the reply is lost")
        return answer


class Upload:
    """Its parts are safe to repeat. Its provider may refuse to complete it twice, which is why it has a lookup."""

    def __init__(self, kind, *, refuses_repeat=False, times_out=False, whole=False, **options):
        self.service = Service("half_done.Upload", barrier=False)
        self.is_complete = False

        async def complete():
            if refuses_repeat and self.is_complete:
                raise Rejected("the upload is complete already", reason="COMPLETED")
            self.is_complete = True
            await asyncio.sleep(10)
            if times_out:
                raise TimeoutError("the reply to the last request is lost")

        @self.service.step(heartbeat=HEARTBEAT)
        async def upload() -> str:
            async for _ in pieces(10):
                pass
            await current_step().report_while(complete())
            return "done"

        @upload.lookup(whole=whole)
        async def find_upload() -> str | None:
            return "done" if self.is_complete else None

        @upload.compensate
        async def remove() -> None:
            self.is_complete = False

        @self.service.saga(timeout=timedelta(hours=1))
        async def publish(saga: RunningSaga) -> None:
            await getattr(saga, kind)(upload(), **options)

        self.call = publish()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["call", "pivot"])
@pytest.mark.parametrize(
    ("lost_count", "options"),
    [(1, {}), (1_000, {}), (1, {"at_most_once": True}), (1, {"refuses_repeat": True})],
    ids=["once", "always", "at most once", "the retry is refused"],
)
@on_virtual_time
async def test_step_that_has_returned_commits_cleanly_although_its_reply_is_lost(kind, lost_count, options):
    upload = Upload(kind, **options)

    result = await result_of(upload.service, upload.call, fault=LosesReplies(lost_count))

    assert isinstance(result, Committed)
    assert not result.unproven
    assert upload.is_complete


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["call", "pivot"])
@on_virtual_time
async def test_finished_upload_is_not_undone_if_its_worker_dies_and_the_retry_is_refused(kind):
    upload = Upload(kind, refuses_repeat=True, whole=True)

    async with started(upload.service, upload.call) as (rehearsal, handle):
        await asyncio.sleep(15)
        await rehearsal.restart("worker")
        result = await handle.wait()

    assert isinstance(result, Committed)
    assert not result.unproven
    assert upload.is_complete


@pytest.mark.slow
@on_virtual_time
async def test_upload_whose_last_request_times_out_commits_by_its_whole_lookup():
    upload = Upload("pivot", times_out=True, whole=True)

    result = await result_of(upload.service, upload.call)

    assert isinstance(result, Committed)
    assert not result.unproven
    assert upload.is_complete

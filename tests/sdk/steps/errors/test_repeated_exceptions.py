"""The log summarizes an exception that many calls raise."""

import traceback
import uuid
from concurrent.futures import ProcessPoolExecutor
from ipaddress import ip_address
from multiprocessing import get_context
from types import SimpleNamespace

import pytest

from amends import current_step
from amends._steps.errors import exception_reports
from amends._steps.errors.exception_reports import (
    LINES_PER_MINUTE,
    TRACEBACK_INTERVAL_S,
    ExceptionReporter,
)
from amends._steps.errors.exception_summaries import SDK_FOLDER
from amends._steps.refusals import InvalidParticipantError
from shop.inventory.v1.inventory_pb2 import ReserveResponse
from tests.support.participant.calls import as_step
from tests.support.participant.plain_client import reserve, serving

pytestmark = pytest.mark.unit


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=1.0)
    monkeypatch.setattr(exception_reports, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    return clock


def fail(reporter, count):
    for number in range(count):
        reporter.log("charge", ConnectionError(f"order {number}"))


@pytest.mark.parametrize("count", [100, 1_000])
def test_log_does_not_grow_with_the_number_of_failures(count, caplog):
    fail(ExceptionReporter("shop"), count)

    assert len(caplog.messages) == LINES_PER_MINUTE
    assert caplog.messages[-1].endswith("'order 9'. Further repeats in this minute are only counted")


@pytest.mark.parametrize(("pause_s", "has_traceback"), [(60, False), (TRACEBACK_INTERVAL_S + 1, True)])
def test_later_failure_reports_the_omitted_ones_once(pause_s, has_traceback, clock, caplog):
    reporter = ExceptionReporter("shop")
    fail(reporter, 100)
    caplog.clear()

    clock.now_s += pause_s
    fail(reporter, 2)

    summary, first, second = caplog.records
    assert summary.message == "charge raised ConnectionError in further calls that were not logged: 90"
    assert bool(first.exc_info) == has_traceback
    assert second.message == "charge raised ConnectionError again: 'order 1'"


def test_frequent_exception_hides_no_other(caplog):
    reporter = ExceptionReporter("shop")
    fail(reporter, 100)
    caplog.clear()

    reporter.log("charge", KeyError("price"))
    reporter.log("refund", ConnectionError())

    assert caplog.messages == ["charge raised KeyError", "refund raised ConnectionError"]


def test_each_bug_in_a_process_pool_gets_its_own_traceback(caplog):
    reporter = ExceptionReporter("shop")

    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        for parse, text in [(uuid.UUID, "a"), (ip_address, "a"), (uuid.UUID, "b")]:
            reporter.log("parse", pool.submit(parse, text).exception())

    assert [bool(record.exc_info) for record in caplog.records] == [True, True, False]


def test_summaries_are_spaced_out_except_for_the_final_one(caplog):
    reporter = ExceptionReporter("shop")
    fail(reporter, LINES_PER_MINUTE)
    caplog.clear()

    for _ in range(5):
        fail(reporter, 2)
        reporter.log_omitted()
    reporter.log_omitted(is_final=True)

    assert [record.args[-1] for record in caplog.records] == [2, 8]


@pytest.mark.parametrize("recovers", [True, False])
async def test_count_is_logged_when_a_retry_succeeds_or_the_server_stops(recovers, caplog):
    async def behaviour(request, context):
        if current_step().attempt == 1:
            raise ConnectionError
        return ReserveResponse()

    summary = "in further calls that were not logged: 3"
    async with serving(behaviour) as channel:
        for _ in range(LINES_PER_MINUTE + 3):
            await reserve(channel, as_step())
        if recovers:
            await reserve(channel, as_step(amends_attempt="2"))

        assert (summary in caplog.text) == recovers
    assert caplog.text.count(summary) == 1


async def test_traceback_begins_where_the_sdk_calls_the_handler(caplog):
    async def behaviour(request, context):
        raise ConnectionError

    async with serving(behaviour) as channel:
        await reserve(channel, as_step())

    records = [record for record in caplog.records if record.name == "amends.participant"]
    [stack] = [record.exc_info[2] for record in records if record.exc_info]
    frames = traceback.extract_tb(stack)
    assert [frame.filename.startswith(SDK_FOLDER) for frame in frames[:2]] == [True, False]
    assert frames[-1].name == "behaviour"


def test_traceback_that_never_leaves_the_sdk_stays_whole(caplog):
    with pytest.raises(InvalidParticipantError) as raised:
        ExceptionReporter("shop", details="everything")
    error = raised.value.with_traceback(raised.tb.tb_next)

    ExceptionReporter("shop").log("charge", error)

    assert error.__traceback__.tb_next is not None
    assert caplog.records[0].exc_info[2] is error.__traceback__

"""The log summarizes an exception that many calls raise."""

from types import SimpleNamespace

import pytest

from amends.participant._dispatch import exception_reports
from amends.participant._dispatch.exception_reports import LINES_PER_MINUTE, TRACEBACK_INTERVAL_S, ExceptionReporter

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

"""The notices of a participant that drops a part of its answer, or whose reports nobody reads."""

import pytest

from amends import Rejected
from amends._steps import wire
from amends._steps.reports import UNWATCHED_S, Reports

pytestmark = pytest.mark.unit


@pytest.mark.provokes("rejection-metadata-dropped")
def test_rejection_keeps_the_metadata_that_fits(caplog):
    metadata = {"seat": "B2", "plan": "x" * wire.METADATA_LIMIT_BYTES}
    rejection = Rejected("sold out", reason="SOLD_OUT", metadata=metadata)

    refusal = wire.rejected(rejection, participant="theatre")

    assert dict(wire.error_info(refusal.trailers).metadata) == {"seat": "B2"}
    assert "dropped entries of a rejection's metadata" in caplog.text
    assert "Its reason is 'SOLD_OUT'" in caplog.text


@pytest.mark.provokes("trailers-dropped")
def test_dropped_trailer_is_named(caplog):
    _, trailers = wire.fit("sold out", [("seat", "B2"), ("plan", "x" * wire.TRAILERS_LIMIT_BYTES)])

    assert trailers == (("seat", "B2"),)
    assert "bytes: plan [trailers-dropped]" in caplog.text


@pytest.mark.provokes("unwatched-reports")
def test_reports_that_no_coordinator_asks_for_are_logged_once(caplog):
    now_s = 0.0
    reports = Reports("export", lambda: now_s, heartbeat_s=3_600.0)

    now_s = UNWATCHED_S + 1
    reports.report("first", None, has_call_ended=False, thread_id=0)
    reports.report("second", None, has_call_ended=False, thread_id=0)

    assert caplog.text.count("no coordinator's question has reached step export") == 1

"""Which retry gets the result of an earlier run, and when that result settles the step."""

import pytest

from amends import Rejected, StepContext
from amends._steps import wire
from amends._steps.late_results import LIMIT_BYTES, LateResults
from amends._steps.open_barriers import Answer
from tests.support.participant.calls import as_step

pytestmark = pytest.mark.unit

DONE = Answer(b"done")
DECLINED = wire.rejected(Rejected("no funds"), participant="desk")


def attempt(number, unknown="", **others):
    return StepContext.from_metadata(as_step(amends_attempt=str(number), amends_unknown_attempts=unknown, **others))


@pytest.mark.parametrize(
    ("verdict", "is_lost", "retry", "expected"),
    [
        pytest.param(DONE, True, attempt(3), DONE, id="no header"),
        pytest.param(DONE, False, attempt(3, "2"), DONE, id="the reply came too late"),
        pytest.param(DONE, False, attempt(3, "1"), None, id="the reply arrived"),
        pytest.param(DONE, True, attempt(3, "2", amends_step_time="2027-01-01T00:00:00Z"), None, id="a new ledger"),
        pytest.param(wire.masked("pay", KeyError()), True, attempt(3, "2"), None, id="an exception"),
    ],
)
def test_retry_takes_only_a_result_that_it_missed(verdict, is_lost, retry, expected):
    results = LateResults()
    results.keep(attempt(2), verdict, is_lost=is_lost)
    assert [results.take(retry), results.take(retry)] == [expected, None]


@pytest.mark.parametrize(("unknown", "is_sealed"), [("2 3", True), ("1 2 3", False), ("2 3 0", False), ("", False)])
@pytest.mark.invariant("S4")
def test_rejection_is_sealed_only_if_no_attempt_ran_elsewhere(unknown, is_sealed):
    results = LateResults()
    results.join(attempt(3))
    results.keep(attempt(2), DECLINED, is_lost=True)
    assert (("amends-sealed", "1") in results.take(attempt(4, unknown)).trailers) is is_sealed


def test_oldest_result_makes_room():
    results = LateResults()
    large = Answer(bytes(LIMIT_BYTES // 2))
    for saga_id in "ab":
        results.keep(attempt(1, saga_id=saga_id), large, is_lost=True)
    assert [results.take(attempt(2, saga_id=saga_id)) is large for saga_id in "ab"] == [False, True]

"""The attempts of a launch tell a failing function from a killed or misconfigured worker."""

import pytest

from amends_coordinator.core.model.saga import Attempt
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.ports.ledger.function_failures import failure_of

pytestmark = pytest.mark.unit


def attempt(reason="", outcome=Outcome.SUCCEEDED):
    return Attempt(number=1, node="n", start_time=0, outcome=outcome, reason=reason)


SILENT = attempt("FUNCTION_SILENT")
CANCELLED = attempt("STEP_CANCELLED")


@pytest.mark.parametrize(
    ("attempts", "refusals", "expected"),
    [
        pytest.param([SILENT], 1, None, id="killed worker"),
        pytest.param([SILENT, SILENT], 2, "FUNCTION_SILENT in 2 runs: cause", id="silent again"),
        pytest.param([SILENT, SILENT, attempt("", Outcome.NOT_SENT)], 2, "FUNCTION_SILENT in 2 runs", id="crash loop"),
        pytest.param([CANCELLED, attempt("", None)], 1, "STEP_CANCELLED: cause", id="launch in flight"),
        pytest.param([CANCELLED, attempt()], 1, "STEP_CANCELLED: cause", id="live run"),
        pytest.param([CANCELLED, attempt()], 0, None, id="cured"),
        pytest.param([CANCELLED, attempt(), attempt("", Outcome.WIRING_FAULT)], 1, None, id="refused launch"),
    ],
)
def test_only_the_current_failure_of_the_code_is_reported(attempts, refusals, expected):
    failure = failure_of(attempts, refusals, "cause. Advice")
    assert (failure and str(failure)) == expected

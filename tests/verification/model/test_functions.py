"""A slice of the exploration of saga functions. `test_guards.py` shows that it notices each missing rule."""

import pytest

from tests.verification.model.explore.functions.scenarios import FunctionScenario
from tests.verification.model.explore.functions.search import explore_function

pytestmark = pytest.mark.model

SLICE = (
    FunctionScenario("", 2, locks=True),
    FunctionScenario("pivot", 1),
    FunctionScenario("card", 1),
    FunctionScenario("offer offer", 0, event_ids=True),
    FunctionScenario("card reply", 0, event_ids=True, relays=True),
    FunctionScenario("call child", 0),
    FunctionScenario("pivot pivot retriable", 0, queues=True),
    FunctionScenario("card stop", 0),
    FunctionScenario("stop pivot", 0, live=True, relays=True),
    FunctionScenario("short retriable short", 0, live=True),
    FunctionScenario("try", 1, handles=True),
    FunctionScenario("try", 1, handles=True, final=True),
    FunctionScenario("try_child", 0, handles=True, unproven=True),
    FunctionScenario("patient", 1, cancels=True, final=True),
    FunctionScenario("stop retriable", 0, live=True, past_pivot=True),
)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SLICE, ids=str)
def test_no_interleaving_breaks_a_promise(scenario):
    """S2 to S6, S8, S10, S12 to S15, L1."""
    findings = explore_function(scenario)
    assert not findings.broken, findings.broken[0]
    assert findings.states > 50

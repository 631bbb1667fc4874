"""A sample of the exploration of long steps. `test_guards.py` shows that it notices each missing rule."""

import pytest

from tests.verification.model.explore.long_steps.scenarios import LONG_SAMPLE
from tests.verification.model.explore.long_steps.search import explore_long

pytestmark = [pytest.mark.model, pytest.mark.slow]


@pytest.mark.parametrize("scenario", LONG_SAMPLE, ids=str)
def test_no_interleaving_of_a_long_step_breaks_a_promise(scenario):
    """S1 to S6, S8, S10 to S12, L1."""
    findings = explore_long(scenario, max_states=20_000)

    assert not findings.broken, "\n\n".join(findings.broken)
    assert findings.states > 200

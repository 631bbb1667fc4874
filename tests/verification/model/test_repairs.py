"""A sample of the exploration of retries, and the violation that it finds without each of their guards."""

import pytest

from tests.verification.model.explore.repairs.scenarios import REPAIR_SAMPLE, REPAIR_SCENARIOS
from tests.verification.model.explore.repairs.search import explore_repairs
from tests.verification.model.repair_rules import REPAIR_RULES

pytestmark = [pytest.mark.model, pytest.mark.slow]


@pytest.mark.parametrize("scenario", REPAIR_SAMPLE, ids=str)
def test_no_interleaving_of_a_retry_breaks_a_promise(scenario):
    """S1 to S6, S8, S10 to S12, L1."""
    findings = explore_repairs(scenario, max_states=20_000)

    assert not findings.broken, "\n\n".join(findings.broken)
    assert findings.states > 200


@pytest.mark.parametrize(
    ("module", "name", "wrong", "scenario", "promise"), REPAIR_RULES, ids=[rule[1] for rule in REPAIR_RULES]
)
def test_violation_is_found_without_a_rule_of_retries(module, name, wrong, scenario, promise, monkeypatch):
    assert scenario in REPAIR_SCENARIOS, "`make explore` must show that the scenario passes with the guard"
    monkeypatch.setattr(module, name, wrong)

    broken = explore_repairs(scenario).broken

    assert promise in {trace.partition(":")[0] for trace in broken}, "\n\n".join(broken) or "nothing was found"

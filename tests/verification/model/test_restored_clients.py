"""A slice of the exploration of restored client-driven sagas, and proof that it notices each missing rule."""

import pytest

from tests.verification.model.client_rules import RESTORE_RULES
from tests.verification.model.explore.restored_clients import RestoredScenario, explore_restored

pytestmark = pytest.mark.model

SCENARIO = RestoredScenario("E", 1)


@pytest.mark.invariant("S4", "S12", "L1")
def test_no_interleaving_breaks_a_promise():
    findings = explore_restored(SCENARIO)
    assert not findings.broken, findings.broken[0]
    assert findings.states > 50


@pytest.mark.parametrize(("module", "name", "promise"), RESTORE_RULES)
def test_violation_is_found_without_a_rule(module, name, promise, monkeypatch):
    monkeypatch.setattr(module, name, lambda _: False)
    assert promise in {trace.partition(":")[0] for trace in explore_restored(SCENARIO).broken}

"""A slice of the exploration of client-driven sagas, and proof that it notices each missing rule."""

from __future__ import annotations

import pytest

from amends_coordinator.core import client_driven, guards
from amends_coordinator.core.model.states import FailurePolicy
from tests.model.explore.client_driven import ClientScenario, explore_client

CLIENT_RULES = (
    (guards, "is_current_driver", True, "S9"),
    (guards, "accepts_steps", True, "S10"),
    (guards, "has_outcome", True, "S3"),
    (guards, "client_handles_rejection", False, "S12"),
    (guards, "client_awaits_call", False, "S12"),
    (guards, "report_is_usable", None, "S11"),
    (client_driven, "adopt_session", None, "S12"),
    (client_driven, "effect_deadline", 1, "S5"),
)
SLICE = (
    ClientScenario("CK", 1),
    ClientScenario("EC", 1, FailurePolicy.HALT),
    ClientScenario("CCC", 0),
    ClientScenario("L", 3),
)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SLICE, ids=str)
def test_no_interleaving_breaks_a_promise(scenario):
    """S3 to S6, S8 to S12, L1."""
    findings = explore_client(scenario)
    assert not findings.broken, findings.broken[0]
    assert findings.states > 200


@pytest.mark.parametrize(("module", "name", "result", "promise"), CLIENT_RULES, ids=[row[1] for row in CLIENT_RULES])
def test_violation_is_found_without_a_rule(module, name, result, promise, monkeypatch):
    def ignores_the_compensation(action, _):
        return action.state in ("PENDING", "UNKNOWN")

    monkeypatch.setattr(module, name, ignores_the_compensation if name == "report_is_usable" else lambda *_: result)
    assert promise in {trace.partition(":")[0] for trace in explore_client(ClientScenario("KC", 1)).broken}

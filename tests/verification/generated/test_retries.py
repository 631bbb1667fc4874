"""The oracle of the retried sagas notices a broken rule of the rewind."""

import pytest

from amends_coordinator.core import guards
from tests.support.generated.scenario import Incident, Scenario
from tests.verification.generated.program import check
from tests.verification.generated.retries import draw_retry_scenario

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "wrong", "rule"),
    [("steps_to_undo", lambda _: iter(()), "duplicated"), ("effect_is_permanent", lambda *_: False, "pivot-crossed")],
    ids=["no_undo", "across_the_pivot"],
)
def test_planted_bug_is_found(name, wrong, rule, monkeypatch):
    """S3, S6."""
    monkeypatch.setattr(guards, name, wrong)

    results = (check(draw_retry_scenario(seed)) for seed in range(12))

    assert any(violation.rule == rule for violations, _ in results for violation in violations)


def test_node_that_restarts_during_a_ledger_outage_finishes_the_sagas():
    incidents = (Incident("crash_leaving_calls"), Incident("ledger_outage", at_s=0.88))

    violations, _ = check(Scenario(108, incidents=incidents, trip_count=4))

    assert violations == []

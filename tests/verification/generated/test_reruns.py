"""The oracle notices each way in which an aborted saga can be rerun (S15), and the seeds reach them."""

from dataclasses import replace

import pytest
from msgspec import structs

from amends_coordinator.core import abort
from amends_coordinator.grpc_api.servicers import rerunning
from amends_coordinator.ledger.memory.operator_store import MemoryOperatorStore
from tests.support.generated.draw import draw_scenario
from tests.support.generated.scenario import Saga, Scenario, Step
from tests.verification.generated.simulation import simulate

pytestmark = pytest.mark.slow

STEPS = (Step("a"), Step("b", behavior="reject", attempts="original"))
ORDER = Saga("order", STEPS, reruns=True, rerun_by_filter=True)


def leave_no_mark(patch):
    """Accept an abort during or after the rollback, and store nothing."""
    real = abort.judge_abort

    def judge_abort(state, **row):
        verdict = real(state, **row)
        return abort.AbortVerdict.UNCHANGED if verdict is abort.AbortVerdict.RECORD else verdict

    patch.setattr(abort, "judge_abort", judge_abort)


def abort_only_the_original(patch):
    patch.setattr(MemoryOperatorStore, "_rerun_of", lambda *_: None)


def check_the_mark_only_before_the_insert(patch):
    real = rerunning.RerunStart
    patch.setattr(rerunning, "RerunStart", lambda **fields: structs.replace(real(**fields), overrides_abort=True))


def broken_rules(scenario):
    return {violation.rule for violation in simulate(scenario).violations}


@pytest.mark.parametrize(
    ("plant", "saga"),
    [
        (leave_no_mark, replace(ORDER, cancels="rollback")),
        (leave_no_mark, replace(ORDER, cancels="dry_run")),
        (check_the_mark_only_before_the_insert, replace(ORDER, cancels="request")),
        (abort_only_the_original, replace(ORDER, cancels="rerun", rerun_by_filter=False)),
    ],
)
def test_planted_bug_is_noticed(monkeypatch, plant, saga):
    scenario = Scenario(0, (saga,))
    assert broken_rules(scenario) == set()
    plant(monkeypatch)
    assert broken_rules(scenario) == {"rerun-unwanted"}


def test_first_seeds_find_an_abort_without_its_mark(monkeypatch):
    def cancels_beside_filter(scenario):
        return any(saga.cancels and saga.rerun_by_filter for saga in scenario.sagas)

    scenarios = filter(cancels_beside_filter, map(draw_scenario, range(100)))
    with monkeypatch.context() as planted:
        leave_no_mark(planted)
        found = next((scenario for scenario in scenarios if "rerun-unwanted" in broken_rules(scenario)), None)

    assert found is not None
    assert broken_rules(found) == set()

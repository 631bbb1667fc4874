"""A method with `idempotency_level = NO_SIDE_EFFECTS` needs neither a compensation nor a guarantee."""

import pytest

from amends import Saga
from amends_coordinator.core.model.states import StepKind
from amends_coordinator.definitions.explain import explain
from amends_coordinator.definitions.plans import plan_of
from amends_coordinator.definitions.validation.registration import resolve
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.scenarios.acme import GetCharge

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(("add", "kind"), [(Saga.step, StepKind.READ_ONLY), (Saga.retriable, StepKind.RETRIABLE)])
def test_read_is_repeated_even_at_a_static_participant(add, kind):
    saga = Saga("audit", input=ScenarioInput)
    add(saga, "read", GetCharge(request_id="1"))

    resolved = resolve(saga.definition())

    (step,) = plan_of(resolved).steps
    assert step.kind is kind
    assert step.action.is_repeatable
    assert step.action.guarantee_declared
    assert explain(resolved, written=saga.definition()).warnings == ()

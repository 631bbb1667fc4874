"""`amends check --against` requires only the methods that an unfinished saga may still call."""

import pytest

from amends.v1.saga_definition_pb2 import SagaDefinition
from amends_coordinator.core.model.progress import SagaProgress
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.definitions.versions.remaining_calls import remaining_calls


@pytest.mark.parametrize(
    ("state", "is_function", "needed"),
    [(SagaState.RUNNING, True, ["shop.Shop/Sorry"]), (SagaState.RUNNING, False, []), (SagaState.COMMITTED, True, [])],
)
def test_only_a_running_function_needs_on_compensated_past_its_point_of_no_return(state, is_function, needed):
    """Such a function may still call `roll_back`."""
    definition = SagaDefinition(on_compensated=[{"name": "sorry", "action": {"method": "shop.Shop/Sorry"}}])
    sagas = SagaProgress("payout", "v1", state, point_of_no_return_passed=True, period=0, steps=frozenset())

    calls = remaining_calls(sagas, definition, "", {}, is_function=is_function)

    assert [remaining.call.method for remaining in calls] == needed

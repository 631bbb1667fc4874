"""Which events advance `progress_time`."""

import pytest

from amends_coordinator.core.abort import abort_failure, accept_abort
from amends_coordinator.core.decide import decide
from amends_coordinator.core.model.commands import RetrySaga
from amends_coordinator.core.model.events import Adopted, AttemptEnded, Event, ExecutorFailed, Started, Woken
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.core.model.states import Direction, SagaState
from amends_coordinator.core.operations.command_rules import decide_command
from tests.support.core.sagas import SECOND, at, saga_of, step
from tests.support.core.stories import answer

pytestmark = pytest.mark.unit

RESERVE = StepName("reserve")
PAY = StepName("pay")


def after(saga: Saga, *events: Event) -> Saga:
    for event in events:
        decision = decide(saga, event)
        assert decision.changed
        saga = decision.saga
    return saga


def ended(step_name: StepName, attempt: int, said: str, seconds: float) -> AttemptEnded:
    return AttemptEnded(
        at=at(seconds), step=step_name, direction=Direction.ACTION, attempt=attempt, answer=answer(said)
    )


def progress_s(saga: Saga) -> float:
    return saga.progress_time / SECOND


def begun() -> Saga:
    return after(saga_of(step("reserve"), step("pay", by_key=True)), Started(at(1)))


def test_first_attempt_and_settlement_are_progress() -> None:
    saga = begun()
    assert progress_s(saga) == 1
    assert progress_s(after(saga, ended(RESERVE, 1, "OK", 3))) == 3


def test_retry_and_adoption_are_not_progress() -> None:
    saga = after(begun(), ended(RESERVE, 1, "UNAVAILABLE", 2), Woken(at(4)), Adopted(at(5)))
    assert saga.intents[0].attempt == 3
    assert progress_s(saga) == 1
    assert saga.updated_time == 5 * SECOND
    assert progress_s(after(saga, ExecutorFailed(at(10), "broken"))) == 1


def test_state_change_is_progress() -> None:
    saga = after(begun(), ended(RESERVE, 1, "OK", 3), ended(PAY, 1, "FAILED_PRECONDITION", 5))
    assert saga.state is SagaState.COMPENSATING
    assert progress_s(saga) == 5


def test_operator_command_is_progress() -> None:
    saga = after(begun(), ended(RESERVE, 1, "UNAVAILABLE", 2))
    assert progress_s(decide_command(saga, RetrySaga(at=at(6))).saga) == 6
    aborted = accept_abort(saga, abort_failure("enough", at(7).now))
    assert aborted is not None
    assert progress_s(aborted) == 7

"""Reads from the launch of a saga function why that function cannot go on."""

from collections.abc import Sequence
from typing import NamedTuple

from amends._protocol.saga_functions import FUNCTION_SILENT
from amends_coordinator.core.guards import REFUSALS
from amends_coordinator.core.model.growing_saga import LAUNCH
from amends_coordinator.core.model.ids import Instant, SagaId
from amends_coordinator.core.model.saga import Attempt, Saga
from amends_coordinator.core.model.states import ACTION, IntentState, Outcome
from amends_coordinator.ports.ledger.deployments import CODE_MISMATCH
from amends_coordinator.ports.ledger.queues import QueueName

NOT_SERVED = "NOT_SERVED"
OPEN_STATES = (IntentState.PENDING, IntentState.WAITING, IntentState.PARKED)


class FunctionFailure(NamedTuple):
    """The latest failure of a saga function.

    Attributes:
        run_count: The runs that have failed in a row. It is 0 for `NOT_SERVED`.
        message: It is "" once the error of a later launch has replaced it.
    """

    reason: str
    run_count: int
    message: str
    time: Instant

    def __str__(self) -> str:
        """Keep only the message's first sentence, which names the step. The advice after it is too long for a list."""
        heading = f"{self.reason} in {self.run_count} runs" if self.run_count > 1 else self.reason
        sentence, _, _ = self.message.partition(". ")
        return f"{heading}: {sentence}" if sentence else heading


class FailingSaga(NamedTuple):
    """A saga whose function fails, and the queue of its launch."""

    saga_id: SagaId
    definition_name: str
    queue: QueueName
    is_parked: bool
    failure: FunctionFailure


def failure_of(attempts: Sequence[Attempt], refusals: int, last_error: str) -> FunctionFailure | None:
    """Read these fields of an open launch. See `core.launches.fail_run`."""
    ended = [attempt for attempt in attempts if attempt.outcome is not None]
    if ended and ended[-1].reason.startswith(CODE_MISMATCH):
        return FunctionFailure(NOT_SERVED, 0, last_error, ended[-1].start_time)

    for attempt in reversed(ended):
        # `refusals` also counts the launches that a worker has refused.
        if not refusals or attempt.outcome in REFUSALS:
            break
        if attempt.outcome is Outcome.SUCCEEDED and attempt.reason:
            if attempt.reason == FUNCTION_SILENT and refusals == 1:  # A killed worker says nothing about its code.
                break
            message = last_error if ended[-1].outcome is Outcome.SUCCEEDED else ""
            return FunctionFailure(attempt.reason, refusals, message, attempt.start_time)
    return None


def as_failing(saga: Saga) -> FailingSaga | None:
    """Return None unless the saga is a function that fails, and its launch is loaded."""
    launch = saga.intent(LAUNCH, ACTION)
    if launch is None or launch.state not in OPEN_STATES:
        return None

    failure = failure_of(launch.attempts, launch.refusals, launch.last_error)
    if failure is None:
        return None
    queue = QueueName(launch.participant, launch.method)
    return FailingSaga(saga.id, saga.plan.name, queue, launch.state is IntentState.PARKED, failure)

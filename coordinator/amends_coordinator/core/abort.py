"""The rule for abort requests (S10, S15). Both ledgers and the model checker apply it.

The rule reads only the saga's row, so a saga whose other rows are unreadable can still be aborted. An abort applies to
a saga and to all its reruns. If the latest of them refuses it, nothing changes.

The row does not show whether the pivot has run. So a refused abort goes to the core if `pivot_admits_abort`.
"""

from enum import Enum

from msgspec.structs import replace

from amends_coordinator.core import guards
from amends_coordinator.core.explanations.assumptions import was_restored
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.saga import Failure, Intent, Saga
from amends_coordinator.core.model.states import ACTION, SagaState, StepKind


class AbortVerdict(Enum):
    """What an abort request does."""

    STOP = "accepted, and the saga's executor must stop it"
    RECORD = "accepted, and the saga, which rolls back already, is flagged so that no filter reruns it"
    UNCHANGED = "accepted, but there is nothing left to change"
    REFUSED = "the saga is past its point of no return"


def judge_abort(
    state: SagaState, *, abort_requested: bool, point_of_no_return_passed: bool, is_client_driven: bool
) -> AbortVerdict:
    """Decide an abort request from the columns of a saga's row."""
    if state is SagaState.COMMITTED:
        return AbortVerdict.REFUSED
    if abort_requested:
        return AbortVerdict.UNCHANGED
    if state is SagaState.RUNNING:
        return AbortVerdict.REFUSED if point_of_no_return_passed else AbortVerdict.STOP
    # A client-driven saga has no rerun, and its client aborts it after every failure.
    return AbortVerdict.UNCHANGED if is_client_driven else AbortVerdict.RECORD


def abort_failure(message: str, now: Instant) -> Failure:
    """Return the cause that an abort request stores."""
    return Failure(step=None, reason="ABORTED", status_code="", message=message, time=now)


def abort_changes(now: Instant) -> dict[str, object]:
    """Return the fields that `AbortVerdict.STOP` sets, besides the failure. The saga's columns have the same names."""
    return {"abort_requested": True, "due_time": now, "updated_time": now, "progress_time": now}


def verdict_of(saga: Saga) -> AbortVerdict:
    """Decide an abort request for a loaded saga."""
    return judge_abort(
        saga.state,
        abort_requested=saga.abort_requested,
        point_of_no_return_passed=saga.point_of_no_return_passed,
        is_client_driven=saga.is_opened,
    )


def accept_abort(saga: Saga, failure: Failure) -> Saga | None:
    """Return the saga after an abort request, or None if the request is refused. An earlier failure is kept (S8)."""
    verdict = verdict_of(saga)
    if verdict is AbortVerdict.STOP:
        return replace(saga, failure=saga.failure or failure, **abort_changes(failure.time))
    if verdict is AbortVerdict.RECORD:
        # The times stay, because retention must delete an original before its rerun.
        return replace(saga, abort_requested=True)
    return saga if verdict is AbortVerdict.UNCHANGED else None


def pivot_admits_abort(saga: Saga) -> bool:
    """Whether an abort can still reach a saga that has recorded the call to its pivot (S6, S10).

    A saga function stores the abort until its pivot has an outcome. A declared saga rolls back at once, but only if its
    pivot cannot have run, and no other step has passed the point of no return.
    """
    if saga.session is not None:
        return guards.may_defer_abort(saga)
    pivot = _deciding_pivot(saga)
    return pivot is not None and guards.pivot_has_not_run(pivot, was_restored(saga))


def may_soon_admit_abort(saga: Saga) -> bool:
    """Whether a declared saga is retrying a pivot that has had no effect so far, as it does while a service is down."""
    pivot = _deciding_pivot(saga)
    if pivot is None or pivot.is_child or pivot.unsettled or was_restored(saga):
        return False
    return pivot.in_flight and pivot.attempt > 1


def _deciding_pivot(saga: Saga) -> Intent | None:
    """Return a declared saga's pivot if nothing else keeps the saga past its point of no return."""
    if saga.session is not None or saga.state is not SagaState.RUNNING or not saga.point_of_no_return_passed:
        return None

    actions = ((saga.plan.by_name[call.step], call) for call in saga.intents if call.direction is ACTION)
    match [(step.kind, action) for step, action in actions if guards.keeps_point_of_no_return(step, action)]:
        case [(StepKind.PIVOT, pivot)]:
            return pivot
        case _:
            return None

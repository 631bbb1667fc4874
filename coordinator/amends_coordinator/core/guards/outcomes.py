"""The guards that say what an answer or a lookup proves about a call. `core.settle` explains their terms."""

from amends_coordinator.core import guards
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.events import AttemptEnded, Reported
from amends_coordinator.core.model.plan import Plan, StepPlan
from amends_coordinator.core.model.saga import Intent
from amends_coordinator.core.model.states import IntentState, Outcome, Resolution, SagaState, StepKind

REFUSALS = frozenset({Outcome.REJECTED, Outcome.REJECTED_SEALED, Outcome.WIRING_FAULT})


def is_open(intent: Intent | None, event: AttemptEnded | Reported) -> bool:
    """Whether an answer belongs to the attempt in flight. An answer to attempt n never decides attempt n + 1.

    A long step's attempt that is stopping has had its answer, although it is still in flight.
    """
    if intent is None or not intent.in_flight:
        return False
    return intent.attempt == event.attempt and intent.attempts[-1].end_time is None


def was_turned_away(answer: AttemptResult) -> bool:
    """Whether a call found no room and did not run, so that its attempt may be taken back (S13)."""
    return bool(answer.full_limit) and answer.outcome is Outcome.NOT_SENT


def is_proof(step: StepPlan, intent: Intent, outcome: Outcome) -> bool:
    """Whether a refusal proves that the action never runs.

    After an unknown attempt, an unsealed refusal may be caused by our own success, or the delayed call may yet arrive.
    Neither matters to a step that only reads.
    """
    may_have_effect = intent.unsettled and not step.only_reads
    return outcome is Outcome.REJECTED_SEALED or (outcome is Outcome.REJECTED and not may_have_effect)


def is_known_to_have_happened(action: Intent) -> bool:
    """Whether an action has succeeded, or an operator has said that it happened, whatever a barrier's rows say."""
    return action.state is IntentState.SUCCEEDED or action.resolution is Resolution.HAPPENED


def builds_on_lookup(state: SagaState) -> bool:
    """Whether a saga goes on with the work that a lookup finds. That work must then still be there (S3)."""
    return state not in guards.ROLLING_BACK


def seal_counts(lookup: Intent, action: Intent) -> bool:
    """Whether a lookup's seal covers the action. A participant can seal a key only for itself."""
    return action.participant in ("", lookup.participant)


def may_be_rejected(plan: Plan, step: StepPlan) -> bool:
    """Whether a refusal can be final. Steps after the point of no return are never rejected."""
    return not plan.is_forward_only(step.name)


def may_be_guessed(step: StepPlan) -> bool:
    """Whether an unknown outcome may be assumed either way.

    A pivot's may not. A rollback could keep the money for a cancelled order, and a commit could ship an unpaid one.
    """
    return step.kind is not StepKind.PIVOT


def may_settle_late(step: StepPlan) -> bool:
    """Whether `settle_delay` applies. A long step may have done part of its work, which its lookup does not find."""
    return step.settle_delay_us is not None and guards.may_be_guessed(step) and not step.action.heartbeat_us


def settles_late(step: StepPlan, action: Intent, lookup: Intent) -> bool:
    """Whether to trust an unsealed NOT_FOUND: the lookup began after `settled_time`, before the key expired."""
    if not guards.may_settle_late(step):
        return False
    window_us = step.action.idempotency_window_us
    remembered = window_us == 0 or lookup.attempt_start_time <= action.created_time + window_us
    return remembered and lookup.attempt_start_time > guards.settled_time(step, action)


def settled_time(step: StepPlan, action: Intent) -> int:
    """Return the time after which, according to `settle_delay`, the action's last attempt can no longer arrive."""
    timeout_us = max(action.timeout_us, step.action.timeout_us)
    deadline_time = action.attempt_start_time + timeout_us
    # An attempt that waited for the ledger or the lease was sent later than its row says.
    last = action.attempts[-1] if action.attempts else None
    if last is not None and last.outcome is Outcome.UNKNOWN and not last.status_code:
        deadline_time += timeout_us  # its node is gone, and an older release may have queued it this long
    ended_time = None if last is None else last.end_time
    landed_time = deadline_time if ended_time is None else max(deadline_time, ended_time)
    return landed_time + (step.settle_delay_us or 0)


def may_have_been_sent(intent: Intent) -> bool:
    """Whether an adopted call may have reached its participant."""
    return intent.in_flight and not intent.by_client

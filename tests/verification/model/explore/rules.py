"""Invariants of a single decision.

Each check yields violations and is listed with its promise at the end of this module. Checks read the saga's rows and
never call the core. `truths.py` compares the rows with the participants' state.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from amends_coordinator.core.explanations.assumptions import was_restored
from amends_coordinator.core.model.answer import CONFLICT
from amends_coordinator.core.model.barrier import KEY_REUSED
from amends_coordinator.core.model.commands import Command, FinishRewind, RetryDeadLetter, RetrySaga, Terminate
from amends_coordinator.core.model.decision import Decision
from amends_coordinator.core.model.events import Adopted, AttemptEnded, Event, ExecutorFailed
from amends_coordinator.core.model.ids import StepName, declared_name
from amends_coordinator.core.model.instructions import (
    DIRECTION_OF,
    Call,
    CallAction,
    CallCompensation,
    CallLookup,
    CancelCall,
    Finish,
    Park,
    WakeAt,
)
from amends_coordinator.core.model.links import LOST_OUTCOME
from amends_coordinator.core.model.plan import ForEachPlan, PollPlan, StepPlan
from amends_coordinator.core.model.reports import SHUT_DOWN
from amends_coordinator.core.model.saga import Intent, Saga
from amends_coordinator.core.model.states import (
    DeadLetterReason,
    Direction,
    FailurePolicy,
    Guarantee,
    IntentState,
    Outcome,
    Resolution,
    SagaState,
    StepKind,
)
from tests.verification.model.explore import old_keys, retry_rules
from tests.verification.model.explore.canonical import is_sent, is_stopping
from tests.verification.model.explore.queueing import is_turn_away

ROLLING_BACK = (SagaState.COMPENSATING, SagaState.COMPENSATION_FAILED, SagaState.COMPENSATED)
FORWARD_KINDS = (StepKind.PIVOT, StepKind.RETRIABLE)
INFORMATIONAL = (DeadLetterReason.ABORT_TOO_LATE, DeadLetterReason.TIMED_OUT, DeadLetterReason.DRIVER_FAILED)
INFORMATIONAL += (DeadLetterReason.FAILED,)
DATA_FAILURES = ("BINDING_FAILED", "TOO_MANY_ITEMS", "UNREADABLE_PAYLOAD", "SIGNAL_REJECTED", "SIGNAL_TIMED_OUT")
DATA_FAILURES += ("SLEEP_TOO_LONG",)
UNDONE = (IntentState.SUCCEEDED, IntentState.NOTHING_TO_UNDO, IntentState.RESOLVED)


@dataclass(frozen=True, slots=True)
class Move:
    """A decision, with the saga and the event or command that it was made for.

    If calls found no slot, `announcing` is the decision before their attempts were taken back.
    """

    before: Saga
    cause: Event | Command
    decision: Decision
    announcing: Decision | None = None

    @property
    def saga(self) -> Saga:
        return self.decision.saga

    @property
    def calls(self) -> tuple[Call, ...]:
        instructions = self.decision.instructions
        return tuple(e for e in instructions if isinstance(e, CallAction | CallCompensation | CallLookup))

    @property
    def defers_lookup(self) -> bool:
        announced = self.announcing.records.announced if self.announcing else ()
        return any(call.direction is Direction.LOOKUP and call.key in self.cause.at.queued for call in announced)

    @property
    def rewound(self) -> tuple[StepName, ...]:
        """The steps that a rewind is undoing after this move."""
        return self.saga.rewinding_steps

    @property
    def kept(self) -> list[Intent]:
        """The rows of `before` that must stay. The end of a rewind removes its steps, and emptied queued signals."""
        rows = list(self.before.intents)
        if not isinstance(self.cause, FinishRewind) or self.saga.repair.rewound is not None:
            return rows
        emptied = [row.step for row in rows if "-queued-" in row.step and row.signal is None]
        return [row for row in rows if row.step not in (*self.before.repair.rewound, *emptied)]

    def attempts_kept(self, intent: Intent) -> int:
        """Return the attempt number of a row of `before`, without an attempt that this move's answer turns away."""
        return intent.attempt - (is_turn_away(self.cause) and _is_over(self, intent))

    @property
    def abandoned(self) -> Iterator[tuple[StepName, Direction]]:
        """The calls that were in flight and that this move closes without an answer."""
        answered = (self.cause.step, self.cause.direction) if isinstance(self.cause, AttemptEnded) else None
        for intent in self.before.intents:
            if is_sent(intent) and intent.key != answered:
                later = self.saga.intent(*intent.key)
                still_open = later is not None and is_sent(later) and later.attempt == intent.attempt
                if isinstance(self.cause, Adopted) or not still_open:
                    yield intent.key


def violations(move: Move, *, is_command: bool) -> list[str]:
    """Return every violation in a move, prefixed with its promise."""
    checks = COMMAND_CHECKS if is_command else EVENT_CHECKS
    return [f"{promise}: {violation}" for promise, check in (*COMMON_CHECKS, *checks) for violation in check(move)]


def intent_first(move: Move) -> Iterator[str]:
    """Every call has an in-flight intent with its attempt number in the same decision's records."""
    rows = {intent.key: intent for intent in move.decision.records.intents}
    announced = {intent.key for intent in move.decision.records.announced}
    for call in move.calls:
        row = rows.get((call.step, DIRECTION_OF[type(call)]))
        if row is None or not row.in_flight or row.attempt != call.attempt or row.key not in announced:
            yield f"{call} is made without its record"
        elif not row.attempts or row.attempts[-1].number != call.attempt or row.attempts[-1].end_time is not None:
            yield f"{call} has no open attempt in its row"
    if announced != {(call.step, DIRECTION_OF[type(call)]) for call in move.calls}:
        yield "the recorded calls differ from the calls made"
    if move.decision.changed is not (move.saga != move.before or move.announcing is not None):
        yield "decision.changed is wrong"
    if move.decision.records.rewound is not None:
        return  # The end of a rewind writes every row.
    for intent in move.saga.intents:
        if move.before.intent(*intent.key) != intent and rows.get(intent.key) != intent:
            yield f"{intent.key} changed and is not in the records"


def one_key(move: Move) -> Iterator[str]:
    """Each step and direction has one intent, one request and at most one call in flight."""
    if len({intent.key for intent in move.saga.intents}) != len(move.saga.intents):
        yield "two rows have one key"
    for intent in move.kept:
        later = move.saga.intent(*intent.key)
        if later is None or later.attempt < move.attempts_kept(intent):
            yield f"{intent.key} lost its row, or its attempt number decreased"
        elif later.request != intent.request and intent.state is not IntentState.QUEUED:
            action = (intent.step, Direction.ACTION)
            was_lost = intent.direction is Direction.COMPENSATION and move.before.intent(*action).response is None
            if not (was_lost and move.saga.intent(*action).response is not None):
                yield f"{intent.key} changed its request"
    for call in move.calls:
        before = move.before.intent(call.step, DIRECTION_OF[type(call)])
        if call.attempt != (1 if before is None else move.attempts_kept(before) + 1):
            yield f"{call} is not the next attempt"
        if before is not None and is_sent(before) and not _is_over(move, before):
            yield f"{call} is made while one with the same key is in flight"


def _is_over(move: Move, intent: Intent) -> bool:
    cause = move.cause
    if isinstance(cause, AttemptEnded):
        return (cause.step, cause.direction, cause.attempt) == (*intent.key, intent.attempt)
    return isinstance(cause, Adopted)


def undone_in_order(move: Move) -> Iterator[str]:
    """A compensation waits for in-flight actions and lookups, and for the compensations of later steps.

    One that then waits for a slot keeps its place in that order, even if an operator retries a later step's meanwhile.
    """
    for call in move.calls:
        if not isinstance(call, CallCompensation) or call.attempt > 1:
            continue
        if _rewinds_call_in_flight(move) if move.rewound else _awaits_forward_call(move.saga):
            yield f"{call} begins while an action or lookup is in flight"
        before = move.before.intent(call.step, Direction.COMPENSATION)
        if before is not None and (before.waits_for or before.in_flight):
            continue
        yield from (
            f"{call} begins before {later} is out of the way"
            for later in dependents(move.saga, call.step)
            if not (unblocks_predecessors(move.saga, later) or _may_meet_outage(move.saga, later, call.step))
        )
        if move.saga.plan.failure_policy is FailurePolicy.HALT and _starts_a_branch_while_halted(move, call.step):
            yield f"{call} begins another branch while the saga waits for an operator"


def _rewinds_call_in_flight(move: Move) -> bool:
    """A rewind is no rollback, so the steps that it keeps may go on beside it."""
    forward = (intent for intent in move.saga.intents if intent.direction is not Direction.COMPENSATION)
    return any(intent.in_flight and intent.step in move.rewound for intent in forward)


def _awaits_forward_call(saga: Saga) -> bool:
    forward = (intent for intent in saga.intents if intent.in_flight and intent.direction is not Direction.COMPENSATION)
    return not all(intent.is_child or _is_stalled(saga, intent) for intent in forward)


def _is_stalled(saga: Saga, intent: Intent) -> bool:
    """Whether an outage has used up the time for which a rollback waits for a compensation or lookup."""
    budget_us = saga.plan.by_name[intent.step].call(intent.direction).retry.total_timeout_us
    return (
        saga.plan.failure_policy is FailurePolicy.CONTINUE
        and intent.direction is not Direction.ACTION
        and intent.state is IntentState.PENDING
        and intent.unsent_us > 0
        and intent.unsent_us + intent.spent_us >= budget_us
    )


def _may_meet_outage(saga: Saga, name: StepName, older: StepName) -> bool:
    """Whether a stuck compensation lets `older` overtake `name`: one of the same fan-out, or of a third party."""
    if saga.plan.failure_policy is FailurePolicy.HALT or _awaits_child(saga, name):
        return False
    step = saga.plan.by_name[name]
    other = saga.plan.by_name[older]
    return any(
        declared_name(undo.step) == declared_name(name)
        or (step.compensation is not None and other.compensation.method != undo.method == step.compensation.method)
        for undo in saga.intents
        if undo.direction is Direction.COMPENSATION and (undo.state is IntentState.PARKED or _is_stalled(saga, undo))
    )


def _awaits_child(saga: Saga, name: StepName) -> bool:
    return any(intent.awaits_child for intent in saga.intents if intent.step == name)


def _meets_outage(saga: Saga, name: StepName, older: StepName) -> bool:
    """Whether `older` must overtake `name`: a compensation is stalled, and none was answered or parked."""
    undos = [intent for intent in saga.intents if intent.direction is Direction.COMPENSATION]
    return all(undo.state is IntentState.PENDING for undo in undos) and _may_meet_outage(saga, name, older)


def dependents(saga: Saga, name: StepName) -> list[StepName]:
    """Return the steps that depend on a step, directly or transitively."""
    found = [name]
    for step in saga.plan.steps:
        if any(before in found for before in step.after) and step.name not in found:
            found.append(step.name)
    return found[1:]


def _starts_a_branch_while_halted(move: Move, name: StepName) -> bool:
    before = move.before
    parked = any(intent.state is IntentState.PARKED for intent in before.intents)
    parked = parked and any(intent.state is IntentState.PARKED for intent in move.saga.intents)
    if before.intent(name, Direction.COMPENSATION) is not None:
        return False  # an operator retried it
    undos = (each for each in before.intents if each.direction is Direction.COMPENSATION)
    if any(each.state is IntentState.PARKED and name in dependents(before, each.step) for each in undos):
        return False  # the saga was terminated, and that compensation can be retried only after this one
    begun = any(before.intent(later, Direction.COMPENSATION) is not None for later in dependents(before, name))
    return parked and before.state in ROLLING_BACK and not begun


def settled(saga: Saga, step: StepPlan) -> bool:
    """Whether the rows say that a step needs no more compensation."""
    action = saga.intent(step.name, Direction.ACTION)
    if action is not None and action.is_child and (action.awaits_child or action.state is IntentState.PARKED):
        return False
    if action is None or step.kind is StepKind.READ_ONLY or isinstance(step.form, ForEachPlan):
        return True
    if action.state in (IntentState.REJECTED, IntentState.DROPPED, IntentState.SKIPPED):
        return True
    if action.state is IntentState.RESOLVED and (
        action.resolution is not Resolution.HAPPENED or step.compensation is None
    ):
        return True
    compensation = saga.intent(step.name, Direction.COMPENSATION)
    return compensation is not None and compensation.state in UNDONE


def unblocks_predecessors(saga: Saga, name: StepName) -> bool:
    """Whether a step allows the compensation of its predecessors to start."""
    step = saga.plan.by_name[name]
    if settled(saga, step):
        return True
    if saga.plan.failure_policy is FailurePolicy.HALT:
        return False
    return any(
        intent.state is IntentState.PARKED or _is_stalled(saga, intent)
        for intent in saga.intents
        if intent.step == name
    )


def nothing_is_held_back(move: Move) -> Iterator[str]:
    """Under CONTINUE, an unblocked compensation starts immediately."""
    saga = move.saga
    if isinstance(move.cause, ExecutorFailed):
        return  # this event only opens a dead letter
    if saga.state is not SagaState.COMPENSATING or saga.plan.failure_policy is FailurePolicy.HALT:
        return
    if _awaits_forward_call(saga) or move.defers_lookup:
        return
    for step in saga.plan.steps:
        action = saga.intent(step.name, Direction.ACTION)
        happened = action is not None and (
            action.state is IntentState.SUCCEEDED or action.resolution is Resolution.HAPPENED
        )
        if not happened or step.compensation is None or saga.intent(step.name, Direction.COMPENSATION) is not None:
            continue
        running = (each for each in saga.intents if each.state is IntentState.PENDING or each.awaits_child)
        siblings = [each for each in running if declared_name(each.step) == declared_name(step.name)]
        if step.item_of and len(siblings) >= step.item_of.concurrency:
            continue
        later_steps = dependents(saga, step.name)
        if all(unblocks_predecessors(saga, later) or _meets_outage(saga, later, step.name) for later in later_steps):
            yield f"nothing holds back the compensation of {step.name}, and it does not begin"


def point_of_no_return_holds(move: Move) -> Iterator[str]:
    """Only a rewind compensates past the point of no return. Only a pivot proven not to happen clears that point."""
    saga = move.saga
    for call in move.calls:
        kind = saga.plan.by_name[call.step].kind
        may_compensate = saga.state is SagaState.COMPENSATING or call.step in move.rewound
        if isinstance(call, CallCompensation) and not may_compensate:
            yield f"{call} is made while the saga is {saga.state}"
        if not isinstance(call, CallAction) or call.step in _on_compensated_steps(saga):
            continue
        if kind in FORWARD_KINDS and not saga.point_of_no_return_passed:
            yield f"{call} is made before the point of no return is set"
        if saga.state is not SagaState.RUNNING and not _aborts_child(saga, call):
            yield f"{call} is made while the saga is {saga.state}"
    is_cleared = move.before.point_of_no_return_passed and not saga.point_of_no_return_passed
    is_withdrawn = saga.abort_requested and has_only_unsent_pivot(move.before)
    if is_cleared and not (_pivot_is_off(saga) or is_withdrawn or _has_rewound_only_unsent(move)):
        yield "the point of no return was cleared without proof"
    if saga.state in ROLLING_BACK and saga.point_of_no_return_passed:
        yield f"the saga is {saga.state} past the point of no return"


def _aborts_child(saga: Saga, call: Call) -> bool:
    action = saga.intent(call.step, Direction.ACTION)
    return saga.state is SagaState.COMPENSATING and action.is_child and action.unsettled


def _pivot_is_off(saga: Saga) -> bool:
    rows = [saga.intent(step.name, Direction.ACTION) for step in saga.plan.steps if step.kind is StepKind.PIVOT]
    return any(
        row is not None and (row.state is IntentState.REJECTED or row.resolution is Resolution.DID_NOT_HAPPEN)
        for row in rows
    )


def has_only_unsent_pivot(saga: Saga) -> bool:
    """Whether only the pivot has passed the point of no return, and it waits for an attempt without any doubt."""
    steps = (step for step in saga.plan.steps if step.kind in FORWARD_KINDS)
    rows = [(step.kind, row) for step in steps if (row := saga.intent(step.name, Direction.ACTION))]
    is_unsent = [kind is StepKind.PIVOT and row.waiting and not row.unsettled for kind, row in rows]
    return is_unsent == [True] and not was_restored(saga)


def _has_rewound_only_unsent(move: Move) -> bool:
    """Whether a rewind covers every step that has passed the point of no return, and none of them can have run."""
    rows = (
        move.saga.intent(step.name, Direction.ACTION) for step in move.saga.plan.steps if step.kind in FORWARD_KINDS
    )
    return bool(move.rewound) and all(
        row.step in move.rewound and row.state in (IntentState.DROPPED, IntentState.REJECTED) and not row.unsettled
        for row in rows
        if row is not None
    )


def _on_compensated_steps(saga: Saga) -> set[StepName]:
    return {step.name for step in saga.plan.on_compensated}


def runs_alone(move: Move) -> Iterator[str]:
    """A pivot runs alone, and every step waits for its predecessors."""
    for call in move.calls:
        step = move.saga.plan.by_name[call.step]
        if not isinstance(call, CallAction):
            continue
        if step.kind is StepKind.PIVOT and sum(intent.in_flight for intent in move.saga.intents) > 1:
            yield f"{call} is made beside another call"
        for name in step.after:
            row = move.saga.intent(name, Direction.ACTION)
            if row is None or not (row.bypassed or row.state in (IntentState.SUCCEEDED, IntentState.RESOLVED)):
                yield f"{call} is made before {name} is done"


def never_twice(move: Move) -> Iterator[str]:
    """An `at_most_once` action is not retried after an unknown outcome."""
    for call in move.calls:
        before = move.before.intent(call.step, Direction.ACTION)
        step = move.saga.plan.by_name[call.step]
        if isinstance(call, CallAction) and step.at_most_once and before is not None:
            lost = is_stopping(before) or (isinstance(move.cause, Adopted) and before.in_flight)
            if before.unsettled or lost or (isinstance(move.cause, AttemptEnded) and _ended_unknown(move, before)):
                yield f"{call} is made although an earlier attempt may have run"


def ignores_keys(step: StepPlan, intent: Intent) -> bool:
    """Whether a call has an effect that its participant would apply again. An undeclared guarantee is `NONE` too."""
    is_read = step.only_reads or isinstance(step.form, PollPlan) or intent.direction is Direction.LOOKUP
    return step.guarantee is Guarantee.NONE and not (is_read or intent.is_child or intent.by_client)


def never_twice_without_a_guarantee(move: Move) -> Iterator[str]:
    """A call that ignores keys and may have run gets no further attempt, except one for each retry by an operator."""
    for before in move.kept:
        if not ignores_keys(move.before.plan.by_name[before.step], before):
            continue
        after = move.saga.intent(*before.key)
        is_retry = isinstance(move.cause, RetryDeadLetter) or (isinstance(move.cause, RetrySaga) and move.cause.forced)
        if not (after.waiting or after.attempt > before.attempt) or is_retry:
            continue

        was_lost = is_stopping(before) or (isinstance(move.cause, Adopted) and before.in_flight)
        is_unanswered = before.in_flight and _is_over(move, before) and _ended_unknown(move, before)
        if was_lost or is_unanswered or (before.unsettled and not before.key_forced):
            yield f"{before.key} is sent again although it may have run, and its participant ignores keys"


def _ended_unknown(move: Move, intent: Intent) -> bool:
    cause = move.cause
    return isinstance(cause, AttemptEnded) and cause.step == intent.step and cause.answer.outcome is Outcome.UNKNOWN


def compensation_has_response(move: Move) -> Iterator[str]:
    """A compensation that reads the action's response is never called without one."""
    for call in move.calls:
        plan = move.saga.plan.by_name[call.step].compensation
        if isinstance(call, CallCompensation) and plan is not None and plan.needs_response and not plan.by_key:
            action = move.saga.intent(call.step, Direction.ACTION)
            if action is None or action.response is None:
                yield f"{call} is made, but the response that it needs never arrived"


def own_faults_roll_nothing_back(move: Move) -> Iterator[str]:
    """A crash causes a rollback only through a timeout, an abort, an unrepeatable step or the saga's data."""
    before = move.before
    saga = move.saga
    if not isinstance(move.cause, Adopted) or before.state is not SagaState.RUNNING or saga.state is SagaState.RUNNING:
        return
    once = any(intent.state is IntentState.PENDING and _runs_once(move, intent) for intent in before.intents)
    may_not_wait = bool(before.blockers) and before.plan.lock_timeout_us == 0
    is_late = move.cause.at.now >= before.deadline_time or may_not_wait
    unbuilt = saga.failure is not None and saga.failure.reason in DATA_FAILURES
    has_failed = any(is_stopping(intent) and intent.attempts[-1].status_code for intent in before.intents)
    if saga.state is not SagaState.COMMITTED and not (
        once or is_late or unbuilt or has_failed or before.abort_requested
    ):
        yield "a crash alone has rolled a healthy saga back"


def another_request_undoes_nothing(move: Move) -> Iterator[str]:
    """Another request's row stops its call at once. Only an abort or another step may then roll the saga back."""
    cause = move.cause
    is_refused = isinstance(cause, AttemptEnded) and cause.answer.reason == KEY_REUSED
    if is_refused and move.saga.intent(cause.step, cause.direction).state is IntentState.PENDING:
        yield "a call that met another request's row is retried"
    if move.before.failure is not None or move.saga.failure is None:
        return
    is_stopped = any(
        letter.error_reason == KEY_REUSED and letter.closed_time is None for letter in move.saga.dead_letters
    )
    if is_refused and move.saga.failure.step == cause.step:
        yield "another request's row has rolled the saga back"
    elif is_stopped and move.saga.failure.reason == "TIMED_OUT":
        yield "the saga timed out while another request's row waited for an operator"


def timeout_spares_children(move: Move) -> Iterator[str]:
    """A default timeout does not apply while the saga waits for a child, nor any while a child has a lost outcome."""
    before = move.before
    saga = move.saga
    waits = any(intent.is_child and intent.state is IntentState.WAITING for intent in before.intents)
    is_lost = any(intent.child_problem.endswith(LOST_OUTCOME) for intent in before.intents)
    if before.state is SagaState.RUNNING and (is_lost or (before.plan.has_default_timeout and waits)):
        reasons = [letter.reason for letter in tuple(saga.dead_letters)[len(before.dead_letters) :]]
        if "TIMED_OUT" in (*reasons, saga.failure and saga.failure.reason):
            yield "the timeout applied while a child was running"


def pauses_cost_nothing(move: Move) -> Iterator[str]:
    """A call that a pause left unanswered is retried, unless that is unsafe or the saga rolls back anyway."""
    cause = move.cause
    if not (isinstance(cause, AttemptEnded) and cause.at.interrupted and cause.answer.outcome is Outcome.UNKNOWN):
        return
    if cause.answer.child is not None:
        return  # the call waits for its child
    before, after = (saga.intent(cause.step, cause.direction) for saga in (move.before, move.saga))
    healthy = (
        move.before.state is SagaState.RUNNING
        and not move.before.abort_requested
        and cause.at.now < move.before.deadline_time
    )
    is_retried = after.waiting or (is_stopping(after) and not after.attempts[-1].status_code)  # see `long_steps`
    if (healthy or cause.direction is not Direction.ACTION) and not _runs_once(move, before) and not is_retried:
        yield f"a pause ended the retries of {after.key}"


def shutdowns_roll_nothing_back(move: Move) -> Iterator[str]:
    """An action of a healthy saga that has failed in a shutdown is retried or parked, unless it is best effort."""
    cause = move.cause
    if not (isinstance(cause, AttemptEnded) and cause.answer.reason == SHUT_DOWN and cause.direction == "ACTION"):
        return

    before = move.before
    is_healthy = before.state is SagaState.RUNNING and not before.abort_requested
    if is_healthy and cause.at.now < before.deadline_time and not before.plan.by_name[cause.step].best_effort:
        state = move.saga.intent(cause.step, cause.direction).state
        may_be_looked_up = state is IntentState.UNKNOWN and before.plan.is_forward_only(cause.step)
        if state not in (IntentState.PENDING, IntentState.PARKED) and not may_be_looked_up:
            yield f"a shutdown has left step {cause.step} {state}"


def _runs_once(move: Move, intent: Intent) -> bool:
    """Whether a call may have run and cannot be retried, because of its guarantee, `at_most_once` or its key's age."""
    step = move.saga.plan.by_name[intent.step]
    window_us = step.action.idempotency_window_us
    forgotten = window_us > 0 and move.cause.at.now > intent.created_time + window_us
    return (step.at_most_once or forgotten or ignores_keys(step, intent)) and (intent.in_flight or intent.unsettled)


def lost_calls_are_known(move: Move) -> Iterator[str]:
    """After a crash, only newly recorded attempts are in flight."""
    if isinstance(move.cause, Adopted):
        announced = {intent.key for intent in move.decision.records.announced}
        yield from (
            f"{intent.key} is still in flight after a crash"
            for intent in move.saga.intents
            if is_sent(intent) and intent.key not in announced
        )


def rollback_waits_for_calls(move: Move) -> Iterator[str]:
    """Only a poll or a read is cancelled before the grace period is over. Any other call may have an effect."""
    for instruction in move.decision.instructions:
        if not isinstance(instruction, CancelCall):
            continue
        step = move.saga.plan.by_name[instruction.step]
        has_no_effect = step.only_reads or isinstance(step.form, PollPlan)
        is_early = move.cause.at.now < move.saga.failure.time + move.cause.at.abort_grace_us
        if is_early and not has_no_effect and not move.before.intent(instruction.step, instruction.direction).is_child:
            yield f"{instruction.step} was cancelled without a grace period"


def rollback_drops_reads(move: Move) -> Iterator[str]:
    """A rollback does not wait for a step that only reads."""
    if move.saga.state not in ROLLING_BACK:
        return
    for intent in move.saga.intents:
        if intent.state is IntentState.PENDING and move.saga.plan.by_name[intent.step].only_reads:
            yield f"the rollback waits for {intent.step}, which only reads"


def _doubtfully_rejected(move: Move, *, only_reads: bool) -> Intent | None:
    """Return the row of a step with nothing to undo whose rejection, in this move, follows an unknown attempt."""
    cause = move.cause
    if not isinstance(cause, AttemptEnded) or cause.answer.outcome is not Outcome.REJECTED:
        return None
    step = move.saga.plan.by_name[cause.step]
    before = move.before.intent(cause.step, cause.direction)
    is_doubtful = before.in_flight and before.attempt == cause.attempt and before.unsettled
    if is_doubtful and step.kind is StepKind.READ_ONLY and step.only_reads == only_reads and not before.is_child:
        return move.saga.intent(*before.key)
    return None


def rejections_of_reads_count(move: Move) -> Iterator[str]:
    """Before the point of no return, a read is not retried after a rejection, whatever its earlier attempts did."""
    read = _doubtfully_rejected(move, only_reads=True)
    if read is not None and read.state is IntentState.PENDING and not move.saga.point_of_no_return_passed:
        yield f"{read.step} only reads, but its rejection was not believed"


def rejections_of_effects_stay_in_doubt(move: Move) -> Iterator[str]:
    """A mail may be rejected as a duplicate of its own unknown attempt, so that rejection proves nothing."""
    action = _doubtfully_rejected(move, only_reads=False)
    if action is not None and action.state is IntentState.REJECTED and not action.unsettled:
        yield f"{action.step} may have had an effect, but its rejection counts as proof"


def in_flight_matches_calls(move: Move) -> Iterator[str]:
    """An attempt is open exactly from its call until its answer, its cancellation or a crash."""
    expected = {intent.key for intent in move.before.intents if is_sent(intent) and not _is_over(move, intent)}
    expected |= {(call.step, DIRECTION_OF[type(call)]) for call in move.calls}
    expected -= {
        (instruction.step, instruction.direction)
        for instruction in move.decision.instructions
        if isinstance(instruction, CancelCall)
    }
    if expected != {intent.key for intent in move.saga.intents if is_sent(intent)}:
        yield "the in-flight intents differ from the in-flight calls"


def ended_sagas_are_not_due(move: Move) -> Iterator[str]:
    """An ended saga has a due time only while an `on_compensated` step is pending or waits for its child."""
    saga = move.saga
    if (
        saga.state.ended
        and saga.due_time is not None
        and not isinstance(move.cause, ExecutorFailed)
        and not any(intent.state is IntentState.PENDING or intent.awaits_child for intent in saga.intents)
    ):
        yield "the saga has ended and still has a due time"


def ends_are_final(move: Move) -> Iterator[str]:
    """Final states, the first cause of a rollback and dead letters are never overwritten."""
    before = move.before
    saga = move.saga
    if before.state.ended and saga.state is not before.state:
        yield f"a {before.state} saga became {saga.state}"
    if before.state is SagaState.COMMITTED and move.calls:
        yield "a committed saga makes calls"
    if before.failure is not None and saga.failure != before.failure:
        yield "the first cause of the rollback was overwritten"
    kept = {letter.id: letter for letter in saga.dead_letters}
    for letter in before.dead_letters:
        later = kept.get(letter.id)
        if later is None or (letter.closed_time is not None and later != letter):
            yield f"dead letter {letter.id} disappeared or was opened again"
    if before.unproven and not saga.unproven:
        yield "the saga is not unproven any more"
    assumptions = saga.links.assumptions if saga.links else ()
    if saga.unproven and not before.unproven and not assumptions:
        yield "the saga has become unproven, and does not say why"
    if before.links and not set(before.links.assumptions).issubset(assumptions):
        yield "the saga has lost an assumption"
    if saga.state.ended is (saga.ended_time is None):
        yield "ended_time does not match the state"


def conflicts_are_reported(move: Move) -> Iterator[str]:
    """A saga that has compensated a step after ALREADY_EXISTS says that another owner's resource may be gone."""
    saga = move.saga
    assumptions = saga.links.assumptions if saga.links and saga.state.ended else ()
    for name, step in assumptions:
        if name in ("UNKNOWN_ACTION_UNDONE", "OWN_RESOURCE_REMOVED") and ("NO_OTHER_OWNER", step) not in assumptions:
            action = saga.intent(step, Direction.ACTION)  # A rewind may have removed it.
            attempts = action.attempts if action else ()
            if any(CONFLICT in (attempt.status_code, attempt.reason) for attempt in attempts):
                yield f"{step} has met a conflict, and its assumption does not say so"


def conflicts_need_consent(move: Move) -> Iterator[str]:
    """After ALREADY_EXISTS, only the program or an operator may let a compensation delete by that name."""
    for call in move.calls:
        if not isinstance(call, CallCompensation) or move.before.intent(call.step, Direction.COMPENSATION):
            continue

        step = move.saga.plan.by_name[call.step]
        action = move.saga.intent(call.step, Direction.ACTION)
        if step.guarantee is Guarantee.BARRIER or step.compensates_after_refusal or step.action.heartbeat_us:
            continue
        if action.unsettled and any(CONFLICT in (attempt.status_code, attempt.reason) for attempt in action.attempts):
            yield f"{call} may delete another owner's resource, and nobody has allowed that"


def accepted_aborts_are_kept(move: Move) -> Iterator[str]:
    """After an accepted abort the saga doesn't commit and doesn't pass the point of no return."""
    if not move.before.abort_requested:
        return
    if move.saga.state is SagaState.COMMITTED:
        yield "the saga is committed after an accepted abort"
    if move.saga.point_of_no_return_passed:
        yield "the point of no return is passed after an accepted abort"


def instructions_match_changes(move: Move) -> Iterator[str]:
    """Finish, Park and WakeAt are emitted exactly when the matching change is written."""
    instructions = move.decision.instructions
    saga = move.saga
    before = move.before
    ends = (SagaState.COMMITTED, SagaState.COMPENSATED, SagaState.COMPENSATION_FAILED)
    finishes = [saga.state] if saga.state in ends and saga.state is not before.state else []
    if [instruction.state for instruction in instructions if isinstance(instruction, Finish)] != finishes:
        yield f"emitted {instructions}, but the saga went from {before.state} to {saga.state}"
    opened = saga.dead_letters[len(before.dead_letters) :]
    if tuple(instruction.letter for instruction in instructions if isinstance(instruction, Park)) != opened:
        yield "the Park instructions differ from the opened dead letters"
    due = [] if saga.due_time is None or isinstance(move.cause, ExecutorFailed) else [saga.due_time]
    is_queued = any(saga.intent(*key).waiting for key in move.cause.at.queued)  # its turn wakes the saga
    if not is_queued and [instruction.time for instruction in instructions if isinstance(instruction, WakeAt)] != due:
        yield "the saga is not woken at its due time"


def letters_are_written(move: Move) -> Iterator[str]:
    """Every dead letter that was opened or closed is in the records."""
    kept = {letter.id: letter for letter in move.before.dead_letters}
    changed = {letter.id for letter in move.saga.dead_letters if kept.get(letter.id) != letter}
    if {letter.id for letter in move.decision.records.dead_letters} != changed:
        yield "the dead letters that changed are not those in the records"


def dead_letters_match_parked_intents(move: Move) -> Iterator[str]:
    """Parked intents and open dead letters of calls match one to one."""
    letters = [
        (letter.step, letter.direction)
        for letter in move.saga.dead_letters
        if letter.closed_time is None and letter.reason not in INFORMATIONAL
    ]
    parked = [intent.key for intent in move.saga.intents if intent.state is IntentState.PARKED]
    if sorted(letters, key=str) != sorted(parked, key=str):
        yield f"{parked} are parked, but dead letters are open for {letters}"


def never_abandoned(move: Move) -> Iterator[str]:
    """An unfinished saga has a due time, needs an operator or waits for a child. A pending call has a due time."""
    saga = move.saga
    pending = [intent for intent in saga.intents if intent.state is IntentState.PENDING]
    if saga.due_time is None and pending:
        yield "a call is pending without a due time"
    pending += [intent for intent in saga.intents if intent.awaits_child]
    if saga.state.ended:
        if pending and saga.due_time is None:
            yield "retention may remove a saga that waits for its child"
        if any(intent.step not in _on_compensated_steps(saga) for intent in pending):
            yield "the saga has ended and still waits for something"
        return
    if saga.due_time is None and not (saga.attention_required or pending):
        yield "the saga has no due time and no dead letter"
    if saga.state is SagaState.COMPENSATION_FAILED and (not saga.attention_required or pending):
        yield "compensation failed, but no dead letter is open or a call is pending"


def commands_make_no_calls(move: Move) -> Iterator[str]:
    """Any node may decide a command, so a command has no instructions and leaves the saga due."""
    if move.decision.instructions or move.decision.records.announced:
        yield "a command makes calls"
    if move.saga.due_time is None:
        yield "the saga is not due after a command"


def retries_keep_the_order(move: Move) -> Iterator[str]:
    """A compensation is retried only after those of all steps that depend on its step are settled."""
    if isinstance(move.cause, RetryDeadLetter):
        for intent in move.saga.intents:
            before = move.before.intent(*intent.key)
            again = before is not None and before.state is IntentState.PARKED and intent.state is IntentState.PENDING
            if not again or intent.direction is not Direction.COMPENSATION:
                continue
            for later in dependents(move.saga, intent.step):
                if not settled(move.saga, move.saga.plan.by_name[later]):
                    yield f"the compensation of {intent.step} is retried before that of {later} is settled"


def termination_marks_parked_calls(move: Move) -> Iterator[str]:
    """Bulk retries recognize the calls of a terminated saga by the reason of their dead letters."""
    if isinstance(move.cause, Terminate):
        for letter in move.saga.dead_letters:
            if letter.closed_time is None and letter.reason not in (*INFORMATIONAL, DeadLetterReason.TERMINATED):
                yield f"dead letter {letter.id} does not show that its saga was terminated"


COMMON_CHECKS: tuple[tuple[str, Callable[[Move], Iterator[str]]], ...] = (
    ("S16", never_twice_without_a_guarantee),
    ("S1", intent_first),
    ("S2", one_key),
    ("S4", conflicts_are_reported),
    ("S6", point_of_no_return_holds),
    ("S8", ends_are_final),
    ("S10", accepted_aborts_are_kept),
    ("S11", letters_are_written),
    ("L1", dead_letters_match_parked_intents),
    ("L1", never_abandoned),
)
EVENT_CHECKS: tuple[tuple[str, Callable[[Move], Iterator[str]]], ...] = (
    ("S2", never_twice),
    ("S2", retry_rules.forbidden_retries_are_not_made),
    ("L1", retry_rules.requested_delays_are_kept),
    ("L1", retry_rules.minimum_attempts_are_made),
    ("L1", retry_rules.chosen_maximum_delays_are_kept),
    ("S2", old_keys.never_with_a_forgotten_key),
    ("S4", old_keys.never_undone_by_a_forgotten_key),
    ("S2", old_keys.overtime_is_limited),
    ("L1", old_keys.overtime_is_used),
    ("S3", runs_alone),
    ("S4", compensation_has_response),
    ("S4", conflicts_need_consent),
    ("S4", another_request_undoes_nothing),
    ("S5", undone_in_order),
    ("S5", rollback_waits_for_calls),
    ("L1", rollback_drops_reads),
    ("L1", rejections_of_reads_count),
    ("S3", rejections_of_effects_stay_in_doubt),
    ("L1", nothing_is_held_back),
    ("S11", instructions_match_changes),
    ("L1", in_flight_matches_calls),
    ("L1", ended_sagas_are_not_due),
    ("L1", retry_rules.unstarted_calls_are_bounded),
    ("S12", own_faults_roll_nothing_back),
    ("S12", timeout_spares_children),
    ("S12", pauses_cost_nothing),
    ("S12", shutdowns_roll_nothing_back),
    ("S12", lost_calls_are_known),
)
COMMAND_CHECKS: tuple[tuple[str, Callable[[Move], Iterator[str]]], ...] = (
    ("S11", commands_make_no_calls),
    ("S5", retries_keep_the_order),
    ("L1", termination_marks_parked_calls),
)

"""The promises of a retry, judged by what has happened at the participants."""

from msgspec.structs import replace

from amends_coordinator.core.model.commands import RetrySaga
from amends_coordinator.core.model.growing_saga import LAUNCH
from amends_coordinator.core.model.instructions import CallAction
from amends_coordinator.core.model.plan import SignalPlan
from amends_coordinator.core.model.states import ACTION, Guarantee, SagaState, StepKind
from tests.verification.model.explore import rules
from tests.verification.model.explore.flow import flow_violations
from tests.verification.model.explore.participants import Memory

CHECKS_OF_FUNCTIONS = (("S2", rules.one_key), ("S8", rules.ends_are_final), ("S11", rules.letters_are_written))
"""The other checks of declared sagas do not know a function's launch."""


def is_rewinding(saga):
    return saga.repair is not None and saga.repair.rewound is not None


def ancestors_of(plan, name):
    return {ancestor for direct in plan.by_name[name].after for ancestor in (direct, *ancestors_of(plan, direct))}


def basis_of(plan, state, name):
    """Return the present keys of the steps that a step builds on."""
    return frozenset(map(state.saga.key_name, ancestors_of(plan, name)))


def move_violations(plan, move, state, *, is_command):
    """Yield the violations of one decision. `state` is the one that it leads to."""
    if move.saga.function is None:
        if plan.fan_outs:  # These checks need a plan that lists the items.
            decision = replace(move.decision, saga=replace(move.saga, plan=plan))
            move = rules.Move(replace(move.before, plan=plan), move.cause, decision)
        yield from rules.violations(move, is_command=is_command)
        yield from flow_violations(move)
    else:
        yield from (f"{promise}: {text}" for promise, check in CHECKS_OF_FUNCTIONS for text in check(move))

    yield from _action_violations(plan, move, state)
    yield from _retry_violations(plan, move)


def _action_violations(plan, move, state):
    for call in move.calls:
        if not isinstance(call, CallAction):
            continue
        if state.is_aborted:
            yield f"S10: {call} is made after an accepted abort"
        if move.saga.is_stopped and move.before.is_stopped:
            yield f"S3: {call} is made while the saga waits for an operator or is rewound"
        if call.step != LAUNCH:
            if call.attempt == 1 and state.current(call.step).truth.memory in (Memory.SEALED, Memory.UNDONE):
                yield f"S2: {call} has a key under which its participant will refuse it"
            yield from _new_key_violations(plan, plan.by_name[call.step], state)


def _retry_violations(plan, move):
    for reply in move.before.intents:
        if reply.is_reply and reply.state == "SUCCEEDED" and move.saga.intent(*reply.key) is None:
            yield f"S11: the answer of {reply.step} is taken back, although its sender has got it"

    command = move.cause
    has_whole_timeout = move.saga.deadline_time >= command.at.now + plan.timeout_us
    if isinstance(command, RetrySaga) and not has_whole_timeout:
        has_failed = move.before.is_stopped and not is_rewinding(move.before)
        if command.restarts_timeout or command.from_steps or has_failed:
            yield "S12: a retry has not given the saga its whole timeout"


def _new_key_violations(plan, step, state):
    """A step with `compensation=False` that may have run keeps its key, unless the steps before it were replaced."""
    for old in state.executions_of(step.name):
        may_have_run = old.truth.effects or old.truth.actions
        if step.kind is not StepKind.READ_ONLY or not may_have_run or old.has_answered:
            continue
        if old.key != state.saga.key_name(step.name) and old.basis == basis_of(plan, state, step.name):
            yield f"S2: {step.name} may have run under {old.key}, has no compensation, and gets a new key"


def refused_abort_violations(plan, state):
    """An abort of a stopped saga is refused only if a step that cannot be undone was sent, and may have run."""
    if not state.saga.is_stopped:
        return

    for step in plan.steps:
        action = state.saga.intent(step.name, ACTION)
        if step.kind in rules.FORWARD_KINDS and action is not None:
            is_given_up = step.name in state.saga.rewinding_steps
            if not is_given_up and action.state != "REJECTED" and action.resolution != "DID_NOT_HAPPEN":
                return
    yield "S10: an abort is refused, although no step has passed the point of no return"


def state_violations(plan, state):
    """Yield each claim of the saga's state that the participants contradict."""
    saga = state.saga
    for step in plan.steps:
        if step.name in plan.fan_outs:
            continue
        if step.kind in rules.FORWARD_KINDS:
            yield from _irreversible(plan, state, step)
        elif step.kind is StepKind.COMPENSATABLE and not _is_excused(state, step):
            yield from _compensatable(state, step)
        if saga.state is SagaState.COMMITTED:
            yield from _committed(plan, state, step)

    if state.is_aborted and (saga.state is SagaState.COMMITTED or saga.point_of_no_return_passed):
        yield "S10: the saga passes its point of no return after an accepted abort"
    if saga.unproven and all(step.guarantee is Guarantee.BARRIER for step in plan.steps):
        yield "S4: the saga is unproven, although barriers prove everything"


def _is_excused(state, step):
    return state.saga.unproven and step.guarantee is not Guarantee.BARRIER


def _standing(state, name):
    return sum(execution.truth.standing for execution in state.executions_of(name))


def _irreversible(plan, state, step):
    """Neither `forced` nor `unproven` excuses these."""
    executions = state.executions_of(step.name)
    effects = [execution for execution in executions if execution.truth.effects]
    if not effects:
        return

    if effects != [state.current(step.name)]:
        yield f"S6: {step.name} cannot be undone and has run, but has got a new key"
    if state.saga.state in rules.ROLLING_BACK:
        yield f"S6: the saga is {state.saga.state}, but {step.name} has run"
    for name in sorted(ancestors_of(plan, step.name)):
        earlier = state.current(name)
        has_effect = plan.by_name[name].compensation and name not in plan.fan_outs
        if has_effect and (earlier is None or not earlier.truth.standing):
            yield f"S6: {name} is undone, although {step.name} has run"


def _compensatable(state, step):
    standing = _standing(state, step.name)
    if standing > 1:
        yield f"S3: {step.name} has two effects at once, and the saga is not unproven"
    if standing and state.saga.state is SagaState.COMPENSATED:
        yield f"S4: the rollback is clean, but an effect of {step.name} remains"
    if any(execution.truth.undo_runs > execution.truth.effects for execution in state.executions_of(step.name)):
        yield f"S4: {step.name} was undone more often than it happened"


def _committed(plan, state, step):
    execution = state.current(step.name)
    is_wait = isinstance(step.form, SignalPlan)
    if step.best_effort:
        return

    if execution is None or not (is_wait or step.only_reads or execution.truth.standing):
        yield f"S3: committed, but {step.name} did not happen or was undone"
    elif step.compensation and execution.basis != basis_of(plan, state, step.name):
        yield f"S3: committed, but {step.name} builds on a result that was replaced"

    is_stale = any(taken.basis != basis_of(plan, state, step.name) for taken in state.executions_of(step.name))
    if is_wait and is_stale and "redelivers_signals" not in state.consents:
        yield f"S11: committed, but the signal of {step.name} was for a result that was replaced"

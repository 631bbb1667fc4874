"""A participant that gives any answer, and the invariants that hold even then.

Such a participant has no real state to compare with, so its `Truth` records what the answers prove. `memory` is DONE
or SEALED once that is proven, `actions` marks an action that may have run, and `undo_runs` a compensated one.
`undos` marks a compensation that may have run.
"""

from collections.abc import Iterator, Sequence

from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.core.model.states import Direction, Guarantee, IntentState, Outcome, SagaState, StepKind
from tests.verification.model.answers import ANSWERS, UNKNOWN
from tests.verification.model.explore.participants import Memory, Participant, Truth
from tests.verification.model.explore.rules import FORWARD_KINDS, ROLLING_BACK, settled


class ArbitraryParticipant(Participant):
    """Gives every answer to every call, whatever it answered before."""

    def _all_responses(self, truth: Truth, direction: Direction) -> Iterator[tuple[AttemptResult, Truth]]:
        return ((answer, after_answer(truth, direction, answer)) for answer in ANSWERS[direction])

    def _all_arrivals(self, truth: Truth) -> Iterator[tuple[str, Truth]]:
        return iter(())

    def _copied(self, truth: Truth, direction: Direction) -> Truth:
        return after_answer(truth, direction, UNKNOWN)


def after_answer(truth: Truth, direction: Direction, answer: AttemptResult) -> Truth:
    """Add one answer to the evidence about a step."""
    outcome = answer.outcome
    not_found = answer.status_code == "NOT_FOUND" and outcome in (Outcome.REJECTED, Outcome.REJECTED_SEALED)
    if direction is Direction.COMPENSATION:
        if outcome is Outcome.SUCCEEDED:
            return truth._replace(undo_runs=1, undos=0)
        if outcome is Outcome.UNKNOWN:
            return truth._replace(undos=1)
        return truth._replace(undo_runs=1) if not_found and (truth.actions or truth.undos) else truth
    if outcome is Outcome.SUCCEEDED:
        return truth._replace(memory=Memory.DONE, actions=0)
    if outcome is Outcome.REJECTED_SEALED and (direction is Direction.ACTION or not_found):
        return truth._replace(memory=Memory.SEALED, actions=0)
    if outcome is Outcome.UNKNOWN and direction is Direction.ACTION and truth.memory is Memory.NOTHING:
        return truth._replace(actions=1)
    return truth


def unsupported_claims(saga: Saga, truths: Sequence[Truth]) -> Iterator[str]:
    """Yield each claim in the saga's rows that the answers do not prove."""
    compensated = saga.state is SagaState.COMPENSATED
    for step, truth in zip(saga.plan.steps, truths, strict=True):
        action = saga.intent(step.name, Direction.ACTION)
        succeeded = saga.state is SagaState.COMMITTED or (action is not None and action.state is IntentState.SUCCEEDED)
        if succeeded and truth.memory is not Memory.DONE:
            yield f"S3: {step.name} counts as succeeded without an OK"
        if step.kind is StepKind.READ_ONLY:
            continue
        may_remain = (truth.memory is Memory.DONE or truth.actions) and not truth.undo_runs
        if may_remain and step.kind in FORWARD_KINDS and saga.state in ROLLING_BACK:
            yield f"S6: the saga is {saga.state}, but {step.name} may have happened and cannot be undone"
        if may_remain and (compensated or settled(saga, step)):
            yield f"S4: {step.name} counts as settled, but its effect may remain"
        if compensated and truth.actions and step.guarantee is not Guarantee.BARRIER and not saga.unproven:
            yield f"S4: {step.name} got neither an OK nor a seal, and the saga is not marked unproven"
        is_undo_assumed = compensated and truth.undos and truth.memory is Memory.DONE
        if is_undo_assumed and (step.guarantee is Guarantee.BARRIER or not saga.unproven):
            yield f"S4: the compensation of {step.name} got no OK, and counts as proven"

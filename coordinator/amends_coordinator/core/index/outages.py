"""Where the compensations of a rollback go, and which of those targets have stopped answering."""

from typing import NamedTuple

from amends_coordinator.core import guards
from amends_coordinator.core.index.timelines import Timelines
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.plan import Plan, StepPlan
from amends_coordinator.core.model.saga import Intent
from amends_coordinator.core.model.saga_rows import SagaRows
from amends_coordinator.core.model.states import ACTION, PENDING, DeadLetterReason, Direction, IntentState, Outcome
from amends_coordinator.core.model.step_sets import StepSet, without
from amends_coordinator.core.retries.budget import stalled, unanswered

_ANSWERED = frozenset({IntentState.SUCCEEDED, IntentState.NOTHING_TO_UNDO})


class Target(NamedTuple):
    """Where calls go: a participant, and one of its services or methods."""

    participant: str
    name: str


type Targets = tuple[Target, ...]
"""The service and the method of a step's compensation, or nothing if it has none."""

type Scope = Target | StepName
"""What an outage can cover: a target or a fan-out."""


class OutageIndex:
    """The part of a `RollbackIndex` that only a rollback with a stalled or parked call needs.

    Attributes:
        by_targets: For the top level and each fan-out, the steps whose compensations go to the same targets.
        silent: For each scope, the compensations that got no answer for a whole budget, by their creation time.
        answered_times: For each scope, when a compensation last succeeded.
    """

    __slots__ = ("answered_times", "by_targets", "silent")

    def __init__(self, original: OutageIndex | None = None) -> None:
        if original is None:
            self.by_targets: dict[StepName, dict[Targets, StepSet]] = {}
            self.answered_times: dict[Scope, int] = {}
            self.silent: Timelines[Scope] = Timelines()
        else:
            self.by_targets = original.by_targets  # `update` replaces it, and never changes it
            self.answered_times = original.answered_times.copy()
            self.silent = original.silent.copy()

    def update(self, view: SagaRows, step: StepPlan, call: Intent) -> None:
        """Replace what the index knows of a call."""
        group, member = view.plan.place(step)
        if call.direction is Direction.COMPENSATION:
            fan_out = (group,) if group else ()
            self._update_compensation(view, step, fan_out, call)
        elif call.direction is ACTION:
            known = self.by_targets.get(group, {})
            targets = targets_of(step, call)
            is_listed = known.get(targets, 0) & member
            if not is_listed:  # the step is new, or its action went to another participant
                moved = {old: others for old, steps in known.items() if (others := without(steps, member))}
                moved[targets] = moved.get(targets, 0) | member
                self.by_targets = {**self.by_targets, group: moved}

    def _update_compensation(self, view: SagaRows, step: StepPlan, fan_out: tuple[Scope, ...], call: Intent) -> None:
        """A call that cannot start speaks for its service. One that hangs speaks only for its method."""
        targets = targets_of(step, view.intent(step.name, ACTION))
        service = targets[:1]
        method = targets[1:]

        silent: tuple[Scope, ...] = ()
        if call.state in _ANSWERED:  # such a row never changes again
            for scope in (*fan_out, *targets):
                self.answered_times[scope] = max(call.updated_time, self.answered_times.get(scope, call.updated_time))
        elif call.state is PENDING and is_stalled(view.plan, call):
            silent = (*fan_out, *service)
        elif call.state is IntentState.PARKED and unanswered(call) and _spent_its_budget(view, call):
            did_not_start = bool(call.attempts) and call.attempts[-1].outcome is Outcome.NOT_SENT
            silent = (*fan_out, *service) if did_not_start else (*fan_out, *method)
        self.silent.put(call.key, [(scope, call.created_time) for scope in silent])


def targets_of(step: StepPlan, action: Intent | None) -> Targets:
    """Return the service and the method of a step's compensation."""
    if action is None or step.compensation is None:
        return ()
    participant = action.participant or step.participant
    method = step.compensation.method
    service = method.partition("/")[0]
    return Target(participant, service), Target(participant, method)


def is_stalled(plan: Plan, call: Intent) -> bool:
    """Whether a rollback no longer waits for a pending compensation or lookup."""
    if call.direction is ACTION or not call.unsent_us or not guards.stalled_is_skipped(plan.failure_policy):
        return False
    return stalled(call, plan.by_name[call.step].call(call.direction).retry)


def _spent_its_budget(view: SagaRows, call: Intent) -> bool:
    return any(letter.reason is DeadLetterReason.BUDGET_SPENT for letter in view.dead_letters.open_for(*call.key))

"""A deterministic saga function. Its next request follows from its history alone, as in a replay."""

from dataclasses import replace

from amends_coordinator.core.model.growing_saga import (
    AddStep,
    Compensate,
    EndRun,
    RunOutput,
    RunRejection,
    StepRole,
    Suspension,
)
from amends_coordinator.core.model.plan import SignalPlan
from amends_coordinator.core.model.states import ACTION, Direction
from tests.support.core.functions import added_call, added_wait
from tests.verification.model.explore.functions.state import has_happened


class Function:
    """Runs the steps of a declared plan."""

    def __init__(self, plan, *, has_savepoint):
        self._steps = plan.steps
        self._has_savepoint = has_savepoint
        self._added = {step.name: self._request_of(step) for step in plan.steps}

    def _request_of(self, step):
        if isinstance(step.form, SignalPlan):
            return added_wait(step.name, StepRole.SIGNAL)
        is_tried = self._has_savepoint and step.compensation is not None
        return added_call(replace(step, after=()), StepRole.TRY if is_tried else StepRole.CALL)

    def next_request(self, saga, run):
        """Return what a run sends now, or None while it waits for a call."""
        actions = {step.name: saga.intent(step.name, ACTION) for step in self._steps}
        ended = [action for action in actions.values() if action is not None and action.outcome_number]
        done = [action.step for action in ended if has_happened(action)]
        if failed := [action for action in ended if action.step not in done]:
            first = min(failed, key=lambda action: action.outcome_number)
            return self._after_failure(saga, run, first.step, done)
        if len(done) == len(self._steps):
            return EndRun(run, RunOutput(b""))

        for step in self._steps:
            if step.name in done or not set(step.after).issubset(done):
                continue
            if isinstance(step.form, SignalPlan):
                return EndRun(run, Suspension(saga.function.outcome_count, (self._added[step.name],)))
            if actions[step.name] is None:
                return AddStep(run, self._added[step.name], by_run=True)
        return None

    def _after_failure(self, saga, run, failed, done):
        for name in reversed(done) if self._has_savepoint else ():
            compensation = saga.intent(name, Direction.COMPENSATION)
            if compensation is None:
                return Compensate(run, name)
            if not compensation.outcome_number:
                return None
        return EndRun(run, RunRejection("REJECTED", step=failed))

"""A state of the search: the saga, and what has happened at its participants under each idempotency key."""

from typing import NamedTuple

from msgspec.structs import replace

from amends_coordinator.core.model.growing_saga import LAUNCH
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.core.model.states import ACTION
from tests.verification.model.explore.canonical import key_of
from tests.verification.model.explore.participants import Truth


class Execution(NamedTuple):
    """What has happened under one key of a step.

    Attributes:
        basis: The keys that the step's predecessors had when it began, and whose results its request may contain.
        has_answered: The coordinator has heard that the action succeeded.
    """

    step: str
    key: str
    basis: frozenset
    truth: Truth = Truth()
    has_answered: bool = False


class State(NamedTuple):
    """`consents` has the options by which an operator has accepted a risk, and `run` is the number of the live run."""

    saga: Saga
    now: int
    faults_left: int
    retries_left: int
    executions: frozenset = frozenset()
    consents: frozenset = frozenset()
    is_aborted: bool = False
    has_signalled: bool = False
    run: int = 0

    def executions_of(self, step):
        return [execution for execution in self.executions if execution.step == step]

    def current(self, step):
        """Return the execution under the key that the step has now, or None."""
        key = self.saga.key_name(step)
        return next((execution for execution in self.executions if execution.key == key), None)

    def with_execution(self, execution):
        others = (other for other in self.executions if other.key != execution.key)
        return self._replace(executions=frozenset((*others, execution)))

    def key(self):
        """Merge the states that differ only in messages, counters and clock readings. No fault is left out."""
        saga = self.saga
        world = (self.executions, self.consents, self.is_aborted)
        if saga.finished:
            return saga.state, saga.unproven, world

        repair = saga.repair
        if repair is not None:
            failures = tuple(replace(failure, message="", time=0) for failure in repair.failures)
            repair = replace(repair, failures=failures, call_count=0)
        budgets = (self.faults_left, self.retries_left if saga.state == "RUNNING" else 0)
        return key_of(saga, self.now), repair, world, budgets, self.has_signalled, self._function_key()

    def _function_key(self):
        saga = self.saga
        if saga.function is None or saga.state != "RUNNING":
            return None
        launch = saga.intent(LAUNCH, ACTION)
        steps = tuple((step.name, step.role, step.settled) for step in saga.plan.added.values())
        outcomes = frozenset((intent.key, intent.outcome_number) for intent in saga.intents)
        return saga.function, steps, outcomes, bool(self.run), launch.attempt < saga.session.driver

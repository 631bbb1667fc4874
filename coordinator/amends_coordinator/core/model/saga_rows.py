"""What an index or a guard reads from a saga, also while a decision changes it."""

from typing import Protocol

from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.plan import Plan
from amends_coordinator.core.model.saga import IndexedDeadLetters, Intent, Saga
from amends_coordinator.core.model.states import Direction


class SagaRows(Protocol):
    """The current plan and rows of a saga."""

    @property
    def plan(self) -> Plan: ...

    @property
    def saga(self) -> Saga: ...

    @property
    def dead_letters(self) -> IndexedDeadLetters: ...

    def intent(self, step: StepName, direction: Direction) -> Intent | None: ...

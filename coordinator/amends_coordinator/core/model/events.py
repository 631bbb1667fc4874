"""What can happen to a saga. Every event carries the moment at which it is decided: the core has no clock of its
own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from msgspec import Struct

from amends_coordinator.core.model.ids import Instant, NodeId, StepName
from amends_coordinator.core.model.states import Direction

if TYPE_CHECKING:
    from amends_coordinator.core.model.answer import Answer


class EventContext(Struct, frozen=True):
    """When, at which incarnation, and with which random fraction (from 0 to 1, for jitter) an event is decided.

    `abort_grace_us`: how long calls in flight may go on when their saga begins to roll back.
    """

    now: Instant
    node: NodeId
    fraction: float = 0.0
    abort_grace_us: int = 5_000_000
    interrupted: bool = False
    static_participants: frozenset[str] = frozenset()


class Started(Struct, frozen=True):
    """The saga is new: nothing is announced yet."""

    at: EventContext


class Adopted(Struct, frozen=True):
    """An incarnation takes the saga over. What is in flight was begun by another one: its end will never be heard."""

    at: EventContext


class Woken(Struct, frozen=True):
    """The saga's due time has come."""

    at: EventContext


class AttemptEnded(Struct, frozen=True):
    """An attempt of a call has ended with an answer, or with none."""

    at: EventContext
    step: StepName
    direction: Direction
    attempt: int
    answer: Answer


class BindingFailed(Struct, frozen=True):
    """The request of an intent that a decision announced can't be built; nothing was sent.

    `beside`: the other calls that the decision announces. They weren't sent either.
    """

    at: EventContext
    step: StepName
    direction: Direction
    message: str
    beside: tuple[tuple[StepName, Direction], ...] = ()


class DriverFailed(Struct, frozen=True):
    """The coordinator itself failed on this saga again and again: a person has to be told."""

    at: EventContext
    message: str


Event: TypeAlias = Started | Adopted | Woken | AttemptEnded | BindingFailed | DriverFailed

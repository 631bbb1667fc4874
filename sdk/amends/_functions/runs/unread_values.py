"""Tells which values of signals a function must read, because ignoring them could take a no for a yes."""

from collections.abc import Callable
from enum import Enum
from typing import Annotated, Any, Literal, NamedTuple, Union, cast, get_args, get_origin

from amends._definition.signals import EventUses
from amends._payloads import message_class
from amends.v1.saga_service_pb2 import HistoryStep


class UnreadEvent(NamedTuple):
    """An event whose value the function may have to read.

    Attributes:
        reference: A weak reference to the event.
        seen_count: How many outcomes the function had seen when it got the event.
        asked_count: How many steps it had asked for by then.
    """

    outcome: HistoryStep
    reference: Callable[[], object]
    uses: EventUses
    line: str
    seen_count: int
    asked_count: int

    @property
    def is_tested(self) -> bool:
        return self.uses.test_line is not None

    @property
    def is_taken_for_value(self) -> bool:
        """Whether the function has tested the event for truth, and then dropped it."""
        return self.is_tested and self.reference() is None


def can_say_no(value: Any, value_type: Any) -> bool:
    """Whether a value is False, has a field that is False, or is a member of an enum, a `Literal` or a union."""
    bare_type = get_args(value_type)[0] if get_origin(value_type) is Annotated else value_type
    if value is False or isinstance(value, Enum) or get_origin(bare_type) in (Literal, Union):
        return True

    names = [field.name for field in message_class(value_type).DESCRIPTOR.fields]
    if isinstance(value, dict):
        return any(cast("dict[str, object]", value).get(name) is False for name in names)
    return any(getattr(value, name, None) is False for name in names)

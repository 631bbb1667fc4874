"""Refuses oversized lists before any other check. An empty entry has two bytes, so a size limit allows millions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends_coordinator.definitions.errors import InvalidDefinitionError, Violation
from amends_coordinator.definitions.protobuf.fields import is_map
from amends_coordinator.definitions.validation.step_order import MAX_STEPS

if TYPE_CHECKING:
    from google.protobuf.message import Message

MAX_ENTRIES = 200_000
"""Of all lists together. A request of 4 MiB holds about half as many real fields."""

TOO_MANY_ENTRIES = f"its lists have more than {MAX_ENTRIES} entries in all; leave out unused files and bindings"


def require_step_count(steps: int, on_compensated: int = 0) -> None:
    if (count := steps + on_compensated) > MAX_STEPS:
        also = ", including on_compensated" if on_compensated else ""
        raise InvalidDefinitionError((Violation("steps", f"a saga must have 1 to 64 steps{also}, got {count}"),))


def has_too_many_entries(message: Message) -> bool:
    """Count the entries of a definition or descriptor set. Each list is counted before it is read."""
    # Every entry takes at least one byte, so a small message needs no count.
    if message.ByteSize() <= MAX_ENTRIES:
        return False

    count = 0
    pending = [message]
    while pending:
        for field, value in pending.pop().ListFields():
            if field.is_repeated:
                count += len(value)
                if count > MAX_ENTRIES:
                    return True

            # protoc's source info has dozens of entries for each field, so counting it would refuse valid files.
            if (
                field.message_type is not None
                and not is_map(field)
                and field.name not in ("options", "source_code_info")
            ):
                pending.extend(value if field.is_repeated else [value])
    return False

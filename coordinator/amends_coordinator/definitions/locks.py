"""Reads the values of a saga's locks from its input."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError

from amends._shared.payloads.rules import is_repeated
from amends_coordinator.core.model.locks import MAX_LOCKS, Lock
from amends_coordinator.definitions.errors import PayloadError
from amends_coordinator.definitions.protobuf.descriptors import message_class
from amends_coordinator.definitions.protobuf.fields import find_path

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.protobuf.descriptor import Descriptor, FieldDescriptor
    from google.protobuf.message import Message

    from amends.v1 import saga_definition_pb2 as pb


class LockReader:
    """Finds the locks that an input asks for."""

    def __init__(self, declared: Sequence[pb.Lock], input_type: Descriptor) -> None:
        self._parse = message_class(input_type).FromString
        self._declared = [(lock.name, find_path(input_type, lock.input)) for lock in declared]

    def read(self, serialized_input: bytes) -> tuple[Lock, ...]:
        """Return each lock once, in the declared order. Raises `PayloadError` for a missing value, or for too many."""
        try:
            saga_input = self._parse(serialized_input)
        except DecodeError as error:
            raise PayloadError("cannot find the saga's locks: the input does not parse") from error
        locks: dict[Lock, None] = {}
        for name, fields in self._declared:
            for value in _values(saga_input, fields):
                locks[Lock(name, value)] = None
                if len(locks) > MAX_LOCKS:
                    problem = f"the saga would have more than {MAX_LOCKS} locks; lock something that covers them all"
                    raise PayloadError(problem, path=_place(fields))
        return tuple(locks)


def _values(saga_input: Message, fields: Sequence[FieldDescriptor]) -> list[str]:
    if not fields:
        return [""]
    found: Any = saga_input  # Any: each field has its own type
    is_unset = False
    for field in fields:
        is_unset |= field.has_presence and not found.HasField(field.name)
        found = getattr(found, field.name)
    items = found if is_repeated(fields[-1]) else [found]
    values = [str(item) for item in items]
    if is_unset or "" in values:
        raise PayloadError(f"the saga locks {_place(fields)}, so it must not be unset or empty", path=_place(fields))
    return values


def _place(fields: Sequence[FieldDescriptor]) -> str:
    return ".".join(["input", *(field.name for field in fields)])

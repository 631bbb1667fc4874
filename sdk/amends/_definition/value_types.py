"""The protobuf form of the single values that a dataclass field can hold."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, Flag
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin
from uuid import UUID

from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


def _unchanged(value: object) -> object:
    return value


@dataclass(frozen=True, slots=True)
class ValueType:
    """How one Python type is stored. `tag` determines field numbers, so it must never change."""

    tag: str
    accepted: tuple[type, ...]
    proto_type: Field.Type.ValueType
    encode: Callable[[Any], Any] = _unchanged
    decode: Callable[[Any], Any] = _unchanged
    message: type[Message] | None = None

    def checked(self, value: object) -> Any:
        """Encode a value, or raise `TypeError` or `ValueError`."""
        # A datetime is a date, but storing it as one would drop its time.
        if not isinstance(value, self.accepted) or (self.tag == "date" and isinstance(value, datetime)):
            raise TypeError(f"expected {self.accepted[0].__name__}, got {type(value).__name__}")
        return self.encode(value)


def _timestamp(value: datetime) -> Timestamp:
    if value.utcoffset() is None:
        raise ValueError("the datetime has no time zone")
    message = Timestamp()
    message.FromDatetime(value)
    return message


def _duration(value: timedelta) -> Duration:
    message = Duration()
    message.FromTimedelta(value)
    return message


_BUILTIN = {
    each.accepted[0]: each
    for each in (
        ValueType("str", (str,), Field.TYPE_STRING),
        ValueType("int", (int,), Field.TYPE_INT64, int),
        ValueType("float", (float, int), Field.TYPE_DOUBLE, float),
        ValueType("bool", (bool,), Field.TYPE_BOOL),
        ValueType("bytes", (bytes, bytearray), Field.TYPE_BYTES, bytes),
        ValueType("decimal", (Decimal,), Field.TYPE_STRING, str, Decimal),
        ValueType("uuid", (UUID,), Field.TYPE_STRING, str, UUID),
        ValueType("date", (date,), Field.TYPE_STRING, date.isoformat, date.fromisoformat),
        ValueType("datetime", (datetime,), Field.TYPE_MESSAGE, _timestamp, lambda at: at.ToDatetime(UTC), Timestamp),
        ValueType("timedelta", (timedelta,), Field.TYPE_MESSAGE, _duration, Duration.ToTimedelta, Duration),
    )
}

SUPPORTED = (
    f"{', '.join(each.__name__ for each in _BUILTIN)}, an Enum, a Literal of strings, a dataclass or a protobuf "
    "message, either alone or as T | None, list[T], tuple[T, ...], dict[str, T] or dict[int, T]"
)


def value_type(hint: Any) -> ValueType | None:
    """Return how to store a type other than a dataclass, or None if it is unsupported."""
    if get_origin(hint) is Literal and all(type(each) is str for each in get_args(hint)):
        return _choice(str, {each: each for each in get_args(hint)})
    if not isinstance(hint, type):
        return None
    if hint in _BUILTIN:
        return _BUILTIN[hint]
    if issubclass(hint, Enum) and not issubclass(hint, Flag):
        return _choice(hint, {each.value if isinstance(each.value, str) else each.name: each for each in hint})
    if issubclass(hint, Message) and hint is not Message:
        return ValueType(hint.DESCRIPTOR.full_name, (hint,), Field.TYPE_MESSAGE, message=hint)
    return None


def _choice(accepted: type, members: Mapping[str, object]) -> ValueType:
    """Store members as text, so that reordering them changes no meaning."""
    texts = {member: text for text, member in members.items()}

    def find(table: Mapping[Any, object], key: object) -> object:
        if key not in table:
            raise ValueError(f"expected one of {', '.join(members)}")
        return table[key]

    return ValueType(
        "str", (accepted,), Field.TYPE_STRING, lambda member: find(texts, member), lambda text: find(members, text)
    )

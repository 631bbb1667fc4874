"""Converts payloads (protobuf messages, dataclasses, Pydantic models or None) to and from protobuf messages.

Ledgers and barriers keep payloads across deployments, so an edited class must never misread an old one. A field's
number is therefore a hash of its name and type, not its position:

* Reordering or inserting fields changes no other field's number.
* A renamed or retyped field gets a new number. An old payload then lacks that field and has an unknown one, and
  decoding refuses that combination.

The check needs no record of earlier versions, so it also holds between a client and a participant that differ.

The derived descriptors carry each field's default, format and constraints (`_shared.payloads.rules`), and each value
carries marks (`_shared.payloads.marks`). With both, the coordinator reads a field as Python would.

A validator runs once on each value, so what it did must reach every later reader:

* The action's response reports a request that a validator changed. If that response is lost, the participant remembers
  the last 256 requests of each step, or else validates the request again. If that fails, the lookup and compensation
  still get the request, unless a validator would have changed it. In that case, or if a validator makes a new id each
  time, an operator decides.
* A binding may read a field of a request that no response has reported, as after a rejection. A service then builds
  the request twice. If the results differ or the service is down, the binding fails.
* `__post_init__` may set an attribute that is not a field. A string, number, UUID or date travels with the value. For
  any other type, each reader runs `__post_init__` again, which must then leave the fields as they are.

Services may each have their own class of one name, and a notebook may define a class again. An edited class counts as a
moved one, and its message is named `module.edit_HASH.Class`. grpcurl and JSON definitions see one class per name.
"""

from __future__ import annotations

from types import NoneType
from typing import Any, TypeVar, cast

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from amends._definition.payloads.codec import Reading
from amends._definition.payloads.derive import codec_of, mark_removed
from amends._shared.payloads.edits import mark_non_default
from amends.errors import DefinitionError, WrongMessageError

__all__ = [
    "Reading",
    "codec_of",
    "from_message",
    "mark_removed",
    "message_class",
    "to_message",
    "to_repeatable",
]

T = TypeVar("T")


def message_class(payload_type: object, what: str = "the payload type") -> type[Message]:
    """Return the protobuf class that carries a payload type, or raise `DefinitionError`."""
    if payload_type is NoneType:
        return Empty
    if isinstance(payload_type, type) and issubclass(payload_type, Message) and payload_type is not Message:
        return payload_type
    codec = codec_of(cast("Any", payload_type))
    if codec is None:
        raise DefinitionError(
            f"{what} is {payload_type!r}: pass a generated message class, a dataclass or a Pydantic v2 model"
        )
    return codec.message


def to_message(payload_type: type, value: object, what: str = "the payload") -> Message:
    """Convert a value of `payload_type`, or raise `WrongMessageError`."""
    # Compare names, not classes: the same type from another descriptor pool is valid.
    expected = message_class(payload_type).DESCRIPTOR.full_name
    if isinstance(value, Message) and value.DESCRIPTOR.full_name == expected:
        return value
    codec = codec_of(payload_type)
    if codec:
        if codec.kind.accepts(value):
            return codec.encode(value)
    elif isinstance(value, payload_type):  # The payload is None, because a message has returned above.
        return Empty()
    actual = value.DESCRIPTOR.full_name if isinstance(value, Message) else type(value).__name__
    raise WrongMessageError(f"{what} must be an instance of {expected}, got {actual}")


def to_repeatable(payload_type: type, value: object, what: str, *, sends_descriptors: bool = False) -> Message:
    """Like `to_message`, for a payload that the coordinator may compare with one of an older class.

    The coordinator must know which fields have their defaults. Descriptors tell it, unless a default is private.
    """
    message = to_message(payload_type, value, what)
    codec = codec_of(payload_type)
    if codec is None:
        return message
    if message is value:  # A call such as `pay(order)` has already encoded it, and may be used again.
        message = codec.message.FromString(message.SerializePartialToString())
    if codec.private_defaults or not sends_descriptors:
        mark_non_default(message, codec.has_private_default)
    mark_removed(message)
    return message


def from_message(payload_type: type[T], message: Message, reading: Reading = Reading.RESULT) -> T:
    """Convert an instance of `message_class(payload_type)`, or raise `UnreadablePayloadError`."""
    codec = codec_of(payload_type)
    if codec:
        return cast("T", codec.decode(message, reading))
    return cast("T", None if payload_type is NoneType else message)

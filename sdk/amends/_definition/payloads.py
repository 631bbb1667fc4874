"""Converts payloads (protobuf messages, dataclasses or None) to and from protobuf messages.

Ledgers and barriers keep payloads across deployments, so an edited dataclass must never misread an old one. A field's
number is therefore a hash of its name and type, not its position:

* Reordering or inserting fields changes no other field's number.
* A renamed or retyped field gets a new number. An old payload then lacks that field and has an unknown one, and
  decoding refuses that combination.

The check needs no record of earlier versions, so it also holds between a client and a participant that differ.
"""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
import re
import sys
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, TypeVar, Union, cast, get_args, get_origin, get_type_hints

from google.protobuf import message_factory
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from amends._definition.descriptors import descriptor_of
from amends._definition.proto_files import new_file, register
from amends._definition.value_types import SUPPORTED, ValueType, value_type
from amends.errors import DefinitionError, UnreadablePayloadError, WrongMessageError

T = TypeVar("T")

FIELD_NUMBERS = range(20_000, 2**29)
"""All valid numbers above protobuf's reserved range."""
VALUE_ERRORS = (TypeError, ValueError, ArithmeticError)


def message_class(payload_type: object, what: str = "the payload type") -> type[Message]:
    """Return the protobuf class that carries a payload type, or raise `DefinitionError`."""
    if payload_type is NoneType:
        return Empty
    if isinstance(payload_type, type) and issubclass(payload_type, Message) and payload_type is not Message:
        return payload_type
    if (codec := codec_of(cast("Any", payload_type))) is None:
        raise DefinitionError(f"{what} is {payload_type!r}: pass a generated message class or a dataclass")
    return codec.message


def to_message(payload_type: type, value: object, what: str = "the payload") -> Message:
    """Convert a value of `payload_type`, or raise `WrongMessageError`."""
    # Compare names, not classes: the same type from another descriptor pool is valid.
    expected = message_class(payload_type).DESCRIPTOR.full_name
    if isinstance(value, Message) and value.DESCRIPTOR.full_name == expected:
        return value
    if isinstance(value, payload_type):
        codec = codec_of(payload_type)
        return codec.encode(value) if codec else Empty()
    actual = value.DESCRIPTOR.full_name if isinstance(value, Message) else type(value).__name__
    raise WrongMessageError(f"{what} must be a {expected} instance, got {actual}")


def from_message(payload_type: type[T], message: Message) -> T:
    """Convert an instance of `message_class(payload_type)`, or raise `UnreadablePayloadError`."""
    codec = codec_of(payload_type)
    return cast("T", codec.decode(message) if codec else None if payload_type is NoneType else message)


@dataclasses.dataclass(frozen=True, slots=True)
class FieldCodec:
    """Converts one dataclass field. `container` is list, tuple, dict or None, and `key` is a dict's key type."""

    declared: dataclasses.Field[Any]
    item: ValueType
    container: type | None = None
    key: ValueType | None = None
    nullable: bool = False

    @property
    def number(self) -> int:
        """The field number. Stored payloads depend on this formula, so it must never change."""
        shape = f"map {self.key.tag}" if self.key else "list" if self.container else "one"
        digest = hashlib.sha256(f"{self.declared.name}:{shape}:{self.item.tag}".encode()).digest()
        return FIELD_NUMBERS[int.from_bytes(digest[:8]) % len(FIELD_NUMBERS)]

    @property
    def has_default(self) -> bool:
        return not (self.declared.default is self.declared.default_factory is dataclasses.MISSING)

    @property
    def required(self) -> bool:
        """Whether a payload without this field is unreadable."""
        return not (self.container or self.nullable or self.has_default)

    def default(self) -> object:
        factory = self.declared.default_factory
        return self.declared.default if factory is dataclasses.MISSING else factory()

    def encode(self, value: Any) -> object:
        """Return the argument for the message's constructor, or raise one of `VALUE_ERRORS`."""
        if self.container is None:
            return None if value is None and self.nullable else self.item.checked(value)
        accepted: tuple[type, ...] = (dict,) if self.key else (list, tuple)
        if not issubclass(value.__class__, accepted):
            raise TypeError(f"expected {self.container.__name__}, got {type(value).__name__}")
        if self.key:
            return {self.key.checked(key): self.item.checked(item) for key, item in value.items()}
        return [self.item.checked(item) for item in value]

    def decode(self, stored: Any) -> object:
        if self.key:
            return {self.key.decode(key): self.item.decode(stored[key]) for key in sorted(stored)}
        return self.container(map(self.item.decode, stored)) if self.container else self.item.decode(stored)


class DataclassCodec:
    """Derives a message type from a dataclass and converts between the two."""

    def __init__(self, cls: type, parents: tuple[type, ...]) -> None:
        self._cls, name = cls, cls.__name__
        if cls in parents:
            raise DefinitionError(f"dataclass {name} contains itself: use a protobuf message for recursive data")
        declared, hints = {each.name: each for each in dataclasses.fields(cls)}, type_hints(cls)
        if odd := sorted(declared.keys() ^ inspect.signature(cls).parameters.keys()):
            raise DefinitionError(f"{name}.{odd[0]} must be both a field and an __init__ argument")
        self.fields = {each: _field_codec(declared[each], hints[each], (*parents, cls)) for each in sorted(declared)}
        full_name = _full_name(cls)
        imports = (descriptor_of(each.item.message).file for each in self.fields.values() if each.item.message)
        file = new_file(full_name, imports)
        message = file.message_type.add(name=full_name.rpartition(".")[2])
        for field in self.fields.values():
            _add_field(message, full_name, field)
        descriptor = register(file, f"dataclass {name}").message_types_by_name[message.name]
        self.message: type[Message] = message_factory.GetMessageClass(descriptor)

    def encode(self, value: object) -> Message:
        message = self.message()
        for name, field in self.fields.items():
            try:
                message.MergeFrom(self.message(**{name: field.encode(getattr(value, name))}))
            except VALUE_ERRORS as error:
                raise WrongMessageError(f"{self._cls.__name__}.{name}: {error}") from error
        return message

    def decode(self, message: Message) -> object:
        owner, stored = self._cls.__name__, {field.name: value for field, value in message.ListFields()}
        if len(stored) < len(self.fields) and len(UnknownFieldSet(message)):
            absent = ", ".join(f"{owner}.{name}" for name in self.fields if name not in stored)
            raise UnreadablePayloadError(
                f"the payload lacks {absent} and has a field that {owner} does not declare. If a field was renamed, "
                "retyped or removed, restore it until older sagas have ended; if one was added, update this process"
            )
        values: dict[str, object] = {}
        for name, field in self.fields.items():
            if name in stored or field.container:
                try:
                    values[name] = field.decode(stored.get(name, ()))
                except VALUE_ERRORS as error:
                    raise UnreadablePayloadError(f"{owner}.{name}: {error}") from error
            elif field.nullable:
                values[name] = None
            elif field.required:
                raise UnreadablePayloadError(f"the payload lacks {owner}.{name}: send it, or give the field a default")
        try:
            return self._cls(**values)
        except ValueError as error:  # from __post_init__
            raise UnreadablePayloadError(f"invalid {owner}: {error}") from error


_codecs: dict[type, DataclassCodec] = {}


def codec_of(cls: object, parents: tuple[type, ...] = ()) -> DataclassCodec | None:
    """Return the codec of a dataclass, or None for anything else."""
    if not (isinstance(cls, type) and dataclasses.is_dataclass(cls)):
        return None
    return _codecs.get(cls) or _codecs.setdefault(cls, DataclassCodec(cls, parents))


def type_hints(owner: Any) -> dict[str, Any]:
    """Resolve the annotations of a class or function."""
    try:
        return get_type_hints(owner)
    except (NameError, TypeError, AttributeError) as error:
        raise DefinitionError(
            f"cannot resolve the annotations of {owner.__qualname__}: {error}. Define or import each type at module "
            "level, before its use and outside `if TYPE_CHECKING:`"
        ) from error


def without_none(hint: Any) -> Any:
    """Return T for `T | None`, and any other type unchanged."""
    others = [each for each in get_args(hint) if each is not NoneType]
    return others[0] if get_origin(hint) in (Union, UnionType) and len(others) == 1 else hint


def camel_case(name: str) -> str:
    return "".join(part[:1].upper() + part[1:] for part in name.split("_"))


def _field_codec(declared: dataclasses.Field[Any], hint: Any, parents: tuple[type, ...]) -> FieldCodec:
    unsupported = f"{parents[-1].__name__}.{declared.name} has the unsupported type {hint!r}: use {SUPPORTED}"

    def single(part: Any) -> ValueType:
        while hasattr(part, "__supertype__"):  # NewType
            part = part.__supertype__
        if codec := codec_of(part, parents):
            kind = FieldDescriptorProto.TYPE_MESSAGE
            return ValueType("dataclass", (part,), kind, codec.encode, codec.decode, codec.message)
        if (found := value_type(part)) is None:
            raise DefinitionError(unsupported)
        return found

    origin, arguments = get_origin(hint), get_args(hint)
    if (origin is list and len(arguments) == 1) or (origin is tuple and arguments[1:] == (...,)):
        return FieldCodec(declared, single(arguments[0]), list if origin is list else tuple)
    if origin is dict and len(arguments) == 2 and (key := single(arguments[0])).tag in ("str", "int"):
        return FieldCodec(declared, single(arguments[1]), dict, key)
    return FieldCodec(declared, single(without_none(hint)), nullable=without_none(hint) is not hint)


def _full_name(cls: type) -> str:
    """Return "module.Class", with the same result whether the module is imported, run or loaded by path."""
    module, package = sys.modules.get(cls.__module__), cls.__module__
    if (path := getattr(module, "__file__", None)) is not None:
        spec = getattr(module, "__spec__", None)
        package = spec.name if spec and spec.parent else Path(path).stem
    parts = (*package.split("."), cls.__qualname__.replace(".<locals>", ""))
    return ".".join(re.sub(r"\W|^(?=\d)", "_", part, flags=re.ASCII) for part in parts)


def _add_field(message: DescriptorProto, full_name: str, field: FieldCodec) -> None:
    name = field.declared.name
    added = _add_value(message, name, field.number, field.item)
    if not field.declared.repr:
        added.options.debug_redact = True
    if field.key:
        entry = message.nested_type.add(name=f"{camel_case(name)}Entry")
        entry.options.map_entry = True
        _add_value(entry, "key", 1, field.key)
        _add_value(entry, "value", 2, field.item)
        added.type, added.type_name = added.TYPE_MESSAGE, f".{full_name}.{entry.name}"
    if field.container:
        added.label = added.LABEL_REPEATED
    elif field.item.message is None:  # Explicit presence distinguishes 0 and "" from a missing field.
        added.proto3_optional, added.oneof_index = True, len(message.oneof_decl)
        message.oneof_decl.add(name=f"X{name}" if name.startswith("_") else f"_{name}")  # as protoc names it


def _add_value(message: DescriptorProto, name: str, number: int, value: ValueType) -> FieldDescriptorProto:
    type_name = f".{value.message.DESCRIPTOR.full_name}" if value.message else None
    label = FieldDescriptorProto.LABEL_OPTIONAL
    return message.field.add(name=name, number=number, label=label, type=value.proto_type, type_name=type_name)

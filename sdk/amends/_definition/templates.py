"""Builds a `MessageTemplate` from keyword arguments that are references or literals."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, is_dataclass
from dataclasses import fields as dataclass_fields
from itertools import combinations
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, cast

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from amends._definition.descriptors import descriptor_of
from amends._definition.payloads import VALUE_ERRORS, DataclassCodec, FieldCodec, codec_of, message_class, to_message
from amends._definition.references import (
    Shape,
    Source,
    empty_scalar,
    find_field,
    is_repeated,
    shape_of_field,
    shape_of_message,
    source_of,
)
from amends.errors import DefinitionError
from amends.v1 import saga_definition_pb2

if TYPE_CHECKING:
    from collections.abc import Container

    from google.protobuf.descriptor import FieldDescriptor

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Template:
    """The references and literals that fill one message."""

    message_type: type[Message]
    sources: tuple[tuple[str, Source], ...]
    """Target field and source, in the order of the field numbers."""
    literals: Message
    """The fields with a fixed value."""
    defaults: tuple[str, ...]
    """Fields explicitly left empty. `literals` cannot record this for a field without presence."""
    required: frozenset[str] = frozenset()
    """The dataclass fields without which the receiver cannot read the message."""

    def check_optional(self, steps: Container[str], where: str) -> None:
        """Reject a required field that is filled from one of `steps`, which may not have run."""
        for target, source in self.sources:
            if source.step in steps and target in self.required:
                raise DefinitionError(
                    f"{where}: {target} is filled from {source}, but step {source.step!r} may not have run: "
                    + (
                        "a list element cannot be left out"
                        if target.endswith("]")
                        else "give the field a default, or declare it `| None`"
                    )
                )

    def to_proto(self) -> saga_definition_pb2.MessageTemplate:
        """Convert the template to protobuf, deterministically."""
        template = saga_definition_pb2.MessageTemplate()
        if self.literals.ListFields():
            template.literals.type_url = f"type.googleapis.com/{self.literals.DESCRIPTOR.full_name}"
            # Partial, because bindings may fill the required fields.
            template.literals.value = self.literals.SerializePartialToString(deterministic=True)
        template.bindings.extend(source.binding(target) for target, source in self.sources)
        template.bindings.extend(
            saga_definition_pb2.Binding(target=target, default_value=saga_definition_pb2.DefaultValue())
            for target in self.defaults
        )
        return template


def nested(message: Callable[P, T]) -> Callable[P, T]:
    """Return a constructor that accepts references, which the constructor of a protobuf class does not.

        Send(to=nested(Recipient)(address=order.input.email))

    The result can be a field, a list element or a map value of a request or output.
    """
    payload_type = cast("type", message)
    name = message_class(payload_type, "the argument of nested()").DESCRIPTOR.full_name

    def build(*args: P.args, **kwargs: P.kwargs) -> T:
        return cast("T", make_template(payload_type, name, args, kwargs))

    return build


def make_template(
    payload_type: type, where: str, positional: tuple[object, ...], fields: Mapping[str, object]
) -> Template:
    """Build a template. A field given None or an empty literal without presence is not bound by name later."""
    if positional:
        raise DefinitionError(
            f"{where} takes its fields by name: write field=value. A method takes a whole message in with_request()"
        )
    if codec := codec_of(payload_type):
        return _dataclass_template(codec, where, fields)
    message_type = message_class(payload_type)
    descriptor = descriptor_of(message_type)
    named = sorted(
        ((find_field(descriptor, name), value) for name, value in fields.items()), key=lambda pair: pair[0].number
    )
    _check_oneofs(named, where)
    found = _References(where)
    literals, defaults = message_type(), list[str]()
    for field, value in named:
        source = source_of(value)
        if source is not None:
            found.add(field.name, source, shape_of_field(field))
            continue
        literal = _literal(
            message_type, field, found.extract(field, value) if _holds_references(value) else value, where
        )
        if literal.ListFields():
            literals.MergeFrom(literal)
        elif not _holds_references(value):
            defaults.append(field.name)
    return Template(message_type, tuple(found.sources), literals, tuple(defaults))


def template_of(payload_type: type, where: str, request: object) -> Template:
    """Build a template from a whole request: a reference, a message, or a dataclass that may hold references."""
    message_type, codec = message_class(payload_type), codec_of(payload_type)
    descriptor = descriptor_of(message_type)
    names = sorted(descriptor.fields_by_name)
    if isinstance(request, Template) and descriptor_of(request.message_type).full_name == descriptor.full_name:
        return request
    source = source_of(request)
    if source is not None and not source.shape.fits(shape_of_message(descriptor)):
        raise DefinitionError(f"{where} takes {descriptor.full_name}, but {source} is of type {source.shape.text}")
    if codec and (source is not None or isinstance(request, payload_type)):
        return _dataclass_template(codec, where, {name: getattr(request, name) for name in names})
    if source is not None:
        return Template(message_type, tuple((name, source.field(name)) for name in names), message_type(), ())
    literals = message_type.FromString(to_message(payload_type, request, f"the request of {where}").SerializeToString())
    filled = {field.name for field, _ in literals.ListFields()}
    return Template(message_type, (), literals, tuple(name for name in names if name not in filled))


def _dataclass_template(codec: DataclassCodec, where: str, given: Mapping[str, object]) -> Template:
    descriptor = descriptor_of(codec.message)
    described = {name: find_field(descriptor, name) for name in (*given, *codec.fields)}
    literals, found = codec.message(), _References(where)
    found.required.update(name for name, field in codec.fields.items() if field.required)
    for name, field in codec.fields.items():
        if name not in given and not field.has_default:
            raise DefinitionError(f"{where}: {name} is missing and has no default")
        value = given[name] if name in given else field.default()
        if (source := source_of(value)) is not None:
            found.add(name, source, shape_of_field(described[name]))
            continue
        try:
            literal = found.extract(described[name], value, field) if _holds_references(value) else field.encode(value)
            literals.MergeFrom(codec.message(**{name: literal}))
        except VALUE_ERRORS as error:
            raise DefinitionError(f"{where}: {name}: {error}") from error
    filled = {field.name for field, _ in literals.ListFields()} | {name.partition("[")[0] for name, _ in found.sources}
    empty = tuple(name for name in codec.fields if name not in filled)
    return Template(codec.message, tuple(found.sources), literals, empty, frozenset(found.required))


class _References:
    """Collects the references of one message, at any depth."""

    def __init__(self, where: str) -> None:
        self._where = where
        self.sources: list[tuple[str, Source]] = []
        self.required: set[str] = set()

    def add(self, target: str, source: Source, wanted: Shape) -> None:
        if not source.shape.fits(wanted):
            raise self._mismatch(target, wanted, f"but {source} is of type {source.shape.text}")
        self.sources.append((target, source))

    def extract(self, field: FieldDescriptor, value: Any, codec: FieldCodec | None = None) -> object:
        """Record the references inside a field's value, and return the literal that remains."""
        shape, kind = shape_of_field(field), value.__class__
        if not is_repeated(field):
            return self._single(field.name, field, value, codec)
        if shape.item is not None and issubclass(kind, (list, tuple)):
            targets = [f"{field.name}[{index}]" for index in range(len(value))]
            self.required.update(targets)
            return [self._single(target, field, item, codec) for target, item in zip(targets, value, strict=True)]
        if shape.item is not None or field.message_type is None or not issubclass(kind, Mapping):
            raise self._mismatch(field.name, shape, f"not this {kind.__name__}")
        entries, entry = dict[object, object](), field.message_type.fields_by_name
        for given, item in value.items():
            key = codec.key.checked(given) if codec and codec.key else given
            if not isinstance(key, type(empty_scalar(entry["key"]))):
                raise self._mismatch(field.name, shape, f"which cannot have the key {key!r}")
            literal = self._single(f"{field.name}[{json.dumps(key)}]", entry["value"], item, codec)
            if source_of(item) is None:
                entries[key] = literal
        return entries

    def _single(self, target: str, field: FieldDescriptor, value: Any, codec: FieldCodec | None) -> object:
        shape, where = shape_of_field(field).item or shape_of_field(field), f"{self._where}: {target}"
        if (source := source_of(value)) is not None:
            self.add(target, source, shape)  # The placeholder keeps the positions of later list elements.
            return empty_scalar(field) if shape.message is None else GetMessageClass(shape.message)()
        if not _holds_references(value):
            return codec.item.checked(value) if codec else value
        if shape.message is not None and codec is None and issubclass(value.__class__, Mapping):
            value = make_template(GetMessageClass(shape.message), where, (), value)
        elif codec and issubclass(value.__class__, codec.item.accepted):
            value = template_of(codec.item.accepted[0], where, value)
        if not isinstance(value, Template):
            raise self._mismatch(target, shape, f"not this {type(value).__name__}")
        if not (given := shape_of_message(descriptor_of(value.message_type))).fits(shape):
            raise self._mismatch(target, shape, f"not {given.text}")
        self.sources += [(f"{target}.{inner}", source) for inner, source in value.sources]
        self.required.update(f"{target}.{inner}" for inner in value.required)
        return value.literals

    def _mismatch(self, target: str, wanted: Shape, problem: str) -> DefinitionError:
        return DefinitionError(f"{self._where}: {target} is of type {wanted.text}, {problem}")


def _holds_references(value: Any) -> bool:
    kind = value.__class__
    if kind is Template or source_of(value) is not None:
        return True
    if issubclass(kind, (Mapping, list, tuple)):
        return any(map(_holds_references, value.values() if issubclass(kind, Mapping) else value))
    return is_dataclass(kind) and any(_holds_references(getattr(value, each.name)) for each in dataclass_fields(kind))


def _literal(message_type: type[Message], field: FieldDescriptor, value: object, where: str) -> Message:
    try:
        return message_type(**{field.name: value})
    except (TypeError, ValueError, AttributeError) as error:
        wanted = shape_of_field(field).text
        raise DefinitionError(
            f"{where}: {field.name} is of type {wanted}, not this {type(value).__name__}: {error}"
        ) from error


def _check_oneofs(fields: list[tuple[FieldDescriptor, object]], where: str) -> None:
    """Allow several members of a oneof only if they forward different members of another."""
    members = [
        (field.containing_oneof.name, field.name, source_of(value)) for field, value in fields if field.containing_oneof
    ]
    for (oneof, first, source), (other_oneof, second, other) in combinations(members, 2):
        if oneof == other_oneof and not (source and other and source.excludes(other)):
            raise DefinitionError(
                f"{where}: {first} and {second} exclude each other (oneof {oneof}): give one, or bind each to a member"
                " of the same source oneof"
            )

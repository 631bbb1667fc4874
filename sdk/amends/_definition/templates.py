"""Builds a `MessageTemplate` from keyword arguments that are references or literals."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from amends._definition.descriptors import descriptor_of
from amends._definition.payloads import VALUE_ERRORS, DataclassCodec, codec_of, message_class, to_message
from amends._definition.references import Source, find_field, shape_of_field, shape_of_message, source_of
from amends.errors import DefinitionError
from amends.v1 import saga_definition_pb2

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping

    from google.protobuf.descriptor import FieldDescriptor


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
                    "give the field a default, or declare it `| None`"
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


def make_template(
    payload_type: type, where: str, positional: tuple[object, ...], fields: Mapping[str, object]
) -> Template:
    """Build a template. A field given None or an empty literal without presence is not bound by name later."""
    if positional:
        raise DefinitionError(f"{where} takes its fields by name: write field=value")
    if codec := codec_of(payload_type):
        return _dataclass_template(codec, where, fields)
    message_type = message_class(payload_type)
    descriptor = descriptor_of(message_type)
    named = sorted(
        ((find_field(descriptor, name), value) for name, value in fields.items()), key=lambda pair: pair[0].number
    )
    _check_oneofs([field for field, _ in named], where)
    sources: list[tuple[str, Source]] = []
    literals, defaults = message_type(), list[str]()
    for field, value in named:
        source = source_of(value)
        if source is not None:
            sources.append((field.name, _checked_source(source, field, where)))
            continue
        literal = _literal(message_type, field, value, where)
        if literal.ListFields():
            literals.MergeFrom(literal)
        else:
            defaults.append(field.name)
    return Template(message_type, tuple(sources), literals, tuple(defaults))


def template_of(payload_type: type, where: str, request: object) -> Template:
    """Build a template from a whole request: a reference, a message, or a dataclass that may hold references."""
    message_type, codec = message_class(payload_type), codec_of(payload_type)
    descriptor = descriptor_of(message_type)
    names = sorted(descriptor.fields_by_name)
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
    literals, sources = codec.message(), list[tuple[str, Source]]()
    required = {name for name, field in codec.fields.items() if field.required}
    for name, field in codec.fields.items():
        if name not in given and not field.has_default:
            raise DefinitionError(f"{where}: {name} is missing and has no default")
        value = given[name] if name in given else field.default()
        if (source := source_of(value)) is not None:
            sources.append((name, _checked_source(source, described[name], where)))
        elif (
            not field.container
            and isinstance(value, field.item.accepted)
            and (inner := codec_of(field.item.accepted[0]))
        ):
            nested = _dataclass_template(
                inner, f"{where}: {name}", {each: getattr(value, each) for each in inner.fields}
            )
            literals.MergeFrom(codec.message(**{name: nested.literals}))
            sources += [(f"{name}.{target}", source) for target, source in nested.sources]
            required |= {f"{name}.{target}" for target in nested.required}
        else:
            try:
                literals.MergeFrom(codec.message(**{name: field.encode(value)}))
            except VALUE_ERRORS as error:
                raise DefinitionError(f"{where}: {name}: {error}") from error
    filled = {field.name for field, _ in literals.ListFields()} | dict(sources).keys()
    empty = tuple(name for name in codec.fields if name not in filled)
    return Template(codec.message, tuple(sources), literals, empty, frozenset(required))


def _checked_source(source: Source, field: FieldDescriptor, where: str) -> Source:
    wanted = shape_of_field(field)
    if not source.shape.fits(wanted):
        raise DefinitionError(
            f"{where}: {field.name} is of type {wanted.text}, but {source} is of type {source.shape.text}"
        )
    return source


def _literal(message_type: type[Message], field: FieldDescriptor, value: object, where: str) -> Message:
    for part in _parts(value):
        inner = source_of(part)
        if inner is not None:
            raise DefinitionError(
                f"{where}: {field.name} is built from the reference {inner}, but a reference fills a whole field: "
                f"name a field of the shape {shape_of_field(field).text}, or build the value in the participant"
            )
    try:
        return message_type(**{field.name: value})
    except (TypeError, ValueError, AttributeError) as error:
        wanted = shape_of_field(field).text
        raise DefinitionError(
            f"{where}: {field.name} is of type {wanted}, not this {type(value).__name__}: {error}"
        ) from error


def _parts(value: object) -> Iterator[object]:
    if isinstance(value, dict):
        yield from value.values()
    elif isinstance(value, (list, tuple, set, frozenset)):
        yield from value


def _check_oneofs(fields: list[FieldDescriptor], where: str) -> None:
    taken: dict[str, str] = {}
    for field in fields:
        oneof = field.containing_oneof
        if oneof is None:
            continue
        if oneof.name in taken:
            raise DefinitionError(
                f"{where}: {taken[oneof.name]} and {field.name} exclude each other (oneof {oneof.name}): give one"
            )
        taken[oneof.name] = field.name

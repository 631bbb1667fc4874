"""Builds a `MessageTemplate` from keyword arguments that are references or literals."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from amends._definition.descriptors import descriptor_of
from amends._definition.references import Source, find_field, shape_of_field, source_of
from amends.errors import DefinitionError
from amends.v1 import saga_definition_pb2

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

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
    message_type: type[Message], where: str, positional: tuple[object, ...], fields: Mapping[str, object]
) -> Template:
    """Build a template. A field given None or an empty literal without presence is not bound by name later."""
    if positional:
        raise DefinitionError(f"{where} takes its fields by name: write field=value")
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

"""Inspects the dataclasses and models that a definition is given as requests.

Their constructor ran once, when the saga was defined. Its defaults and validators must not stand in for those of each
saga that the definition starts.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from amends._definition.payloads import codec_of
from amends._definition.references import source_of
from amends._shared.payloads.rules import MODEL
from amends.errors import DefinitionError
from amends.v1.annotations_pb2 import PayloadField

if TYPE_CHECKING:
    from collections.abc import Iterator

    from amends._definition.payloads.codec import Codec


class Unbuilt:
    """Base class of `Template`, which stands for a message that the coordinator builds."""

    __slots__ = ()


def holds_references(value: Any) -> bool:
    """Return whether a value is a reference or has one inside it."""
    return isinstance(value, Unbuilt) or source_of(value) is not None or any(map(holds_references, _parts(value)))


def computed_fields(value: Any) -> Iterator[str]:
    """Yield the fields, at any depth, that may hold a default which Python computes anew for each object."""
    if isinstance(value, Unbuilt) or source_of(value) is not None:
        return
    if (codec := _codec(value)) is not None:
        # A dataclass does not record which arguments its constructor was given.
        defaults = codec.kind.default_fields(value) if codec.kind.form == MODEL else codec.fields
        generated = _generated_fields(codec, value)
        for name, field in codec.fields.items():
            is_computed = name in defaults and field.rule.default_kind == PayloadField.DEFAULT_COMPUTED
            if (is_computed or field.declared.varies or name in generated) and not holds_references(
                getattr(value, name, None)
            ):
                yield f"{codec.kind.cls.__name__}.{name}"
    for part in _parts(value):
        yield from computed_fields(part)


def constructor_arguments(codec: Codec, instance: Any, where: str) -> dict[str, object]:
    """Return the fields of an object that holds references, for the participant to pass to its constructor.

    Raises:
        DefinitionError: The validators have already changed a field, and would change it again.
    """
    try:
        values = codec.kind.values(instance)
    except (TypeError, ValueError) as error:
        raise DefinitionError(f"{where}: {error}") from error
    if codec.changed_fields and not _is_repeatable(codec, values):
        name = codec.kind.cls.__name__
        raise DefinitionError(
            f"{where}: a validator sets {name}.{codec.changed_fields[0]} and must run once, on real values: write "
            f"step.bind({name})(field=...) or nested({name})(field=...)"
        )
    defaults = codec.kind.default_fields(instance)
    return {name: value for name, value in values.items() if name not in defaults}


def _generated_fields(codec: Codec, instance: Any) -> set[str]:
    """Return the fields that a validator fills with another value each time they are left at their defaults."""
    filled = {name for name in codec.changed_fields if codec.fields[name].declared.has_default}
    try:
        values = (
            {name: value for name, value in codec.kind.values(instance).items() if name not in filled} if filled else {}
        )
        literals = {name: value for name, value in values.items() if not holds_references(value)}
        built = [codec.kind.values(codec.kind.validate(values | deepcopy(literals))) for _ in range(2 if filled else 0)]
        return {name for name in filled if built[0][name] != built[1][name]}
    except Exception:  # noqa: BLE001 - a validator may raise anything for a value that the user never wrote
        return set()


def _is_repeatable(codec: Codec, values: dict[str, Any]) -> bool:
    """The validators read no reference, and leave the other fields as they are when they run again."""
    literals = {name: value for name, value in values.items() if not holds_references(value)}
    if any(codec.fields[name].declared.validator for name in values.keys() - literals):
        return False
    try:
        again = codec.kind.values(codec.kind.validate(values | deepcopy(literals)))
    except (TypeError, ValueError):
        return False
    return all(again[name] == value for name, value in literals.items())


def _parts(value: Any) -> list[Any]:
    kind = value.__class__
    if issubclass(kind, (Mapping, list, tuple, set, frozenset)):
        return list(value.values() if issubclass(kind, Mapping) else value)
    codec = _codec(value)
    return [] if codec is None else [getattr(value, name, None) for name in codec.fields]


def _codec(value: object) -> Codec | None:
    try:
        return codec_of(type(value))
    except DefinitionError:  # The field that holds this value reports it.
        return None

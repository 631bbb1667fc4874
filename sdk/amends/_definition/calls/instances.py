"""Inspects the dataclasses and models that a definition is given as requests.

Their constructor ran once, when the saga was defined. Its defaults and validators must not stand in for those of each
saga that the definition starts.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from datetime import date, timedelta
from inspect import isroutine
from typing import TYPE_CHECKING, Any
from uuid import UUID

from amends._definition.payloads import codec_of
from amends._definition.payloads.codec import COLLECTIONS, TEXTS
from amends._definition.references import source_of
from amends._shared.payloads.rules import MODEL
from amends.errors import DefinitionError
from amends.v1.annotations_pb2 import PayloadField

if TYPE_CHECKING:
    from collections.abc import Iterator

    from amends._definition.payloads.codec import Codec, FieldCodec

SAMPLE_COUNT = 8
LENGTH_MARGIN = 4
"""A text that is this much shorter or longer than every new id is not one of them."""


class Unbuilt:
    """Base class of `Template`, which stands for a message that the coordinator builds."""

    __slots__ = ()


_SCALARS = frozenset({type(None), bool, int, float, str, bytes})


def holds_references(value: Any) -> bool:
    """Return whether a value is a reference or has one inside it."""
    if type(value) in _SCALARS:
        return False
    return isinstance(value, Unbuilt) or source_of(value) is not None or any(map(holds_references, _parts(value)))


@dataclass(frozen=True, slots=True)
class ComputedDefault:
    """A field whose value in a definition may be a default that Python computes anew for each object.

    Attributes:
        instance: The object that holds the value, or None if the constructor surely was not given it.
    """

    codec: Codec
    name: str
    instance: Any = None

    def was_passed(self) -> bool:
        """Return whether the value is clearly unlike those of new objects. A dataclass records no arguments.

        It must have another type or UUID version, a clearly different length of text, or a time more than a day away.
        """
        if self.instance is None:
            return False
        try:
            omitted = {self.name, *_filled_fields(self.codec)}
            rebuilt = _rebuilt(self.codec, self.instance, omitted, SAMPLE_COUNT)
            value = getattr(self.instance, self.name)
            samples = [fields[self.name] for fields in rebuilt]
            return _is_unlike(value, samples)
        except Exception:  # noqa: BLE001 - a validator may raise anything for a value that the user never wrote
            return False


@dataclass(frozen=True, slots=True)
class FrozenDefault(ComputedDefault):
    """A field whose factory counts as constant, so a definition stores its result. It may still read a variable."""

    def is_at_risk(self) -> bool:
        """Return whether the value is the factory's, and a later call of the factory may give another.

        A factory that returns the same object twice may read a variable. One that builds a public value anew, as
        `lambda: Decimal("0")` does, is taken for a literal.
        """
        field = self.codec.fields[self.name]
        try:
            first = field.declared.default_value({})
            second = field.declared.default_value({})
            value = first if self.instance is None else getattr(self.instance, self.name)
            if holds_references(value) or value != first:
                return False
        except Exception:  # noqa: BLE001 - a factory may raise anything if the user has passed the field instead
            return False
        return first is second or field.rule.default_kind == PayloadField.DEFAULT_PRIVATE


def has_constant_factory(field: FieldCodec) -> bool:
    """Return whether a field's default comes from a function that does not count as computed."""
    factory = field.declared.factory
    return factory is not None and isroutine(factory) and not (field.is_computed or field.declared.factory_reads_fields)


def computed_fields(value: Any) -> Iterator[ComputedDefault]:
    """Yield the fields, at any depth, that may hold a default which Python computes anew for each object."""
    if isinstance(value, Unbuilt) or source_of(value) is not None:
        return

    if (codec := _codec(value)) is not None:
        unset = codec.kind.default_fields(value)
        generated = _generated_fields(codec, value)
        for name, field in codec.fields.items():
            is_unset = name in unset
            if is_unset and name in codec.timestamps and not field.declared.validator:
                continue  # The definition leaves it to the participant.

            may_be_default = is_unset or codec.kind.form != MODEL  # Only a model records its arguments.
            is_computed = (field.is_computed and may_be_default) or field.declared.varies or name in generated
            if is_computed and not holds_references(getattr(value, name, None)):
                yield ComputedDefault(codec, name, None if is_unset else value)
            elif has_constant_factory(field) and may_be_default:
                yield FrozenDefault(codec, name, None if is_unset else value)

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


def _filled_fields(codec: Codec) -> set[str]:
    """Return the fields that a validator may fill if they are left at their defaults."""
    return {name for name in codec.changed_fields if codec.fields[name].declared.has_default}


def _generated_fields(codec: Codec, instance: Any) -> set[str]:
    """Return the fields that a validator fills with another value each time they are left at their defaults."""
    filled = _filled_fields(codec)
    if not filled:
        return set()
    try:
        first, second = _rebuilt(codec, instance, filled, count=2)
        return {name for name in filled if first[name] != second[name]}
    except Exception:  # noqa: BLE001 - a validator may raise anything for a value that the user never wrote
        return set()


def _rebuilt(codec: Codec, instance: Any, omitted: set[str], count: int) -> list[dict[str, Any]]:
    """Construct an object again without some of its arguments, and return the fields of each result."""
    values = {name: value for name, value in codec.kind.values(instance).items() if name not in omitted}
    literals = {name: value for name, value in values.items() if not holds_references(value)}
    results: list[dict[str, Any]] = []
    for _ in range(count):
        arguments = values | deepcopy(literals)  # A validator may change its argument in place.
        results.append(codec.kind.values(codec.kind.validate(arguments)))
    return results


def _is_unlike(value: object, samples: list[Any]) -> bool:
    """Return whether a value cannot come from the code that made the samples."""
    if type(value) not in map(type, samples):
        return True
    if isinstance(value, date):
        return not min(samples) - timedelta(days=1) <= value <= max(samples) + timedelta(days=1)
    versions = set(map(_uuid_version, samples))
    if len(versions) == 1 and None not in versions:
        return _uuid_version(value) not in versions
    sample_length, *other_lengths = {len(str(sample)) for sample in samples}
    if not isinstance(value, str) or other_lengths:
        return False
    return abs(len(str(value)) - sample_length) >= LENGTH_MARGIN


def _uuid_version(value: object) -> int | None:
    try:
        return UUID(str(value)).version
    except ValueError:
        return None


def _is_repeatable(codec: Codec, values: dict[str, Any]) -> bool:
    """The validators read no reference, and leave the other fields as they are when they run again."""
    literals = {name: value for name, value in values.items() if not holds_references(value)}
    with_references = values.keys() - literals
    if any(codec.fields[name].declared.validator for name in with_references):
        return False
    try:
        again = codec.kind.values(codec.kind.validate(values | deepcopy(literals)))
    except (TypeError, ValueError):
        return False
    return all(again[name] == value for name, value in literals.items())


def _parts(value: Any) -> list[Any]:
    """Return the items of a collection, or the fields of an object."""
    kind = value.__class__
    if issubclass(kind, COLLECTIONS) and not issubclass(kind, TEXTS):
        return list(value.values() if issubclass(kind, Mapping) else value)
    codec = _codec(value)
    return [] if codec is None else [getattr(value, name, None) for name in codec.fields]


def _codec(value: object) -> Codec | None:
    """Return the codec of a value's class or, if that class is unsupported, of its nearest supported base."""
    for cls in type(value).__mro__:
        with suppress(DefinitionError):  # The field that holds this value reports it, unless it takes a base class.
            return codec_of(cls)
    return None

"""Warns of constraints and `repr=False` marks in places where they have no effect.

Only a Pydantic class checks constraints, and only a whole field can be masked. Applying either one elsewhere would
change the derived message, whose name running sagas have stored.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, get_args

from amends._definition.payloads.classes import type_hints
from amends._definition.payloads.codec import Codec
from amends._definition.payloads.derive import DERIVED_NAME
from amends._shared.catalogue.emitting import emit
from amends._shared.catalogue.entries.declarations import UNCHECKED_CONSTRAINT, UNMASKED_FIELD
from amends._support.optional_classes import is_any_of

_FIELD = "pydantic.fields.FieldInfo"
_VALIDATED_TYPES = ("EmailStr", "FutureDate", "FutureDatetime", "PastDate", "PastDatetime")
_MSGSPEC_CONSTRAINTS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length")
_CONSTRAINTS = (
    "annotated_types.BaseMetadata",
    "annotated_types.GroupedMetadata",
    "annotated_types.Not",
    "annotated_types.Predicate",
    "pydantic.AfterValidator",
    "pydantic.AllowInfNan",
    "pydantic.BeforeValidator",
    "pydantic.EncodedBytes",
    "pydantic.EncodedStr",
    "pydantic.GetPydanticSchema",
    "pydantic.Json",
    "pydantic.PlainValidator",
    "pydantic.UrlConstraints",
    "pydantic.WrapValidator",
    "pydantic.types.UuidVersion",
)


def is_constraint(part: Any) -> bool:
    """Return whether a part of an annotation restricts its values. A description or a serializer does not."""
    if isinstance(part, type):
        return part.__module__.startswith("pydantic.") and part.__name__ in _VALIDATED_TYPES
    if is_any_of(part, _FIELD):
        return any(map(is_constraint, part.metadata))
    if is_any_of(part, "msgspec.Meta"):
        return any(getattr(part, name) is not None for name in _MSGSPEC_CONSTRAINTS)
    return is_any_of(part, *_CONSTRAINTS) and not is_any_of(part, "annotated_types.Unit")


def hides_from_repr(part: Any) -> bool:
    """Return whether a part of an annotation is `Field(repr=False)`."""
    return is_any_of(part, _FIELD) and not part.repr


def warn_of_annotation(place: str, hint: object, *, is_validated: bool = False, is_masked: bool = False) -> None:
    """Warn of one annotation. The fields of the classes that it names are left to `warn_of_fields`."""
    parts = list(_parts(hint, ()))
    if not is_validated and any(map(is_constraint, parts)):
        emit(UNCHECKED_CONSTRAINT(place))
    if not is_masked and any(map(hides_from_repr, parts)):
        emit(UNMASKED_FIELD(place))


def warn_of_fields(codec: Codec, *, is_validated: bool = False, is_masked: bool = False) -> None:
    """Warn of a payload's fields at any depth. A Pydantic class also validates the plain classes inside it."""
    cls = codec.kind.cls
    is_pydantic = codec.kind.config is not None
    is_validated |= is_pydantic
    is_users_class = codec.is_named and not hasattr(cls, DERIVED_NAME)
    hints = type_hints(cls, include_extras=True) if is_users_class and not is_pydantic else {}

    for name, field in codec.fields.items():
        is_field_masked = is_masked or field.declared.redacted or field.item.secret
        if is_users_class:
            # A plain dataclass takes the `Field` in `days: int = Field(gt=0)` for a default.
            for hint in (hints.get(name, field.declared.hint), field.declared.default):
                warn_of_annotation(f"{cls.__name__}.{name}", hint, is_validated=is_validated, is_masked=is_field_masked)
        if isinstance(field.item, Codec):
            warn_of_fields(field.item, is_validated=is_validated, is_masked=is_field_masked)


def _parts(hint: Any, parents: tuple[int, ...]) -> Iterator[object]:
    """Yield an annotation and all that it holds, also through `NewType` and aliases, which can be recursive."""
    if hint is not None and id(hint) not in parents:
        yield hint
        aliased = getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None)
        for inner in (*get_args(hint), aliased):
            yield from _parts(inner, (*parents, id(hint)))

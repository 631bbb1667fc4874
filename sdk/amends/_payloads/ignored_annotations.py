"""Refuses constraints and `repr=False` marks in places where they have no effect.

Only a Pydantic class checks constraints, and only a whole field can be masked. Applying either one elsewhere would
change the derived message, whose name running sagas have stored.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, get_args

from amends._payloads.classes import DERIVED_NAME, type_hints
from amends._payloads.codec import Codec
from amends._process.optional_classes import is_any_of
from amends.errors import DefinitionError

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


def _is_constraint(part: Any) -> bool:
    """Return whether a part of an annotation restricts its values. A description or a serializer does not."""
    if isinstance(part, type):
        return part.__module__.startswith("pydantic.") and part.__name__ in _VALIDATED_TYPES
    if is_any_of(part, _FIELD):
        return any(map(_is_constraint, part.metadata))
    if is_any_of(part, "msgspec.Meta"):
        return any(getattr(part, name) is not None for name in _MSGSPEC_CONSTRAINTS)
    return is_any_of(part, *_CONSTRAINTS) and not is_any_of(part, "annotated_types.Unit")


def _hides_from_repr(part: Any) -> bool:
    """Return whether a part of an annotation is `Field(repr=False)`."""
    return is_any_of(part, _FIELD) and not part.repr


def check_annotation(place: str, hint: object, *, is_validated: bool = False, is_masked: bool = False) -> None:
    """Check one annotation. The fields of the classes that it names are left to `check_fields`."""
    parts = list(_parts(hint, ()))
    if not is_validated and any(map(_is_constraint, parts)):
        raise DefinitionError(
            f"nothing would check the constraints of {place}: declare them on a field of a Pydantic model, or remove "
            "them and check the value in your code"
        )
    if not is_masked and any(map(_hides_from_repr, parts)):
        raise DefinitionError(
            f"Field(repr=False) would not mask {place}: use SecretStr, or mark a whole field, with Field(repr=False) "
            "in a Pydantic model or field(repr=False) in a dataclass"
        )


def check_fields(codec: Codec, *, is_validated: bool = False, is_masked: bool = False) -> None:
    """Check a payload's fields at any depth. A Pydantic class also validates the plain classes inside it."""
    cls = codec.kind.cls
    is_pydantic = codec.kind.config is not None
    is_validated |= is_pydantic
    is_users_class = codec.is_named and not hasattr(cls, DERIVED_NAME)
    hints = type_hints(cls, include_extras=True) if is_users_class and not is_pydantic else {}
    if is_users_class and not is_validated:
        _check_validators(cls)

    for name, field in codec.fields.items():
        is_field_masked = is_masked or field.declared.redacted or field.item.secret
        if is_users_class:
            # A plain dataclass takes the `Field` in `days: int = Field(gt=0)` for a default.
            for hint in (hints.get(name, field.declared.hint), field.declared.default):
                check_annotation(f"{cls.__name__}.{name}", hint, is_validated=is_validated, is_masked=is_field_masked)
        if isinstance(field.item, Codec):
            check_fields(field.item, is_validated=is_validated, is_masked=is_field_masked)


def _check_validators(cls: type) -> None:
    """Refuse Pydantic's validators and the constraints of its configuration on a class that is not Pydantic's."""
    attributes = {name: attribute for base in reversed(cls.__mro__) for name, attribute in vars(base).items()}
    ignored = [name for name, attribute in attributes.items() if _is_pydantic_validator(attribute)]
    options = attributes.get("__pydantic_config__", {})
    ignored += (name for name in options if name.startswith("str_") or name == "allow_inf_nan")
    if ignored:
        raise DefinitionError(
            f"nothing would apply {ignored[0]} to {cls.__name__}: make the class a Pydantic model or dataclass"
        )


def _is_pydantic_validator(attribute: object) -> bool:
    """A method with a decorator such as `field_validator` stays a wrapper until Pydantic builds its class."""
    is_decorated = type(attribute).__module__.startswith("pydantic.")
    return is_decorated and "Validator" in type(getattr(attribute, "decorator_info", None)).__name__


def _parts(hint: Any, parents: tuple[int, ...]) -> Iterator[object]:
    """Yield an annotation and all that it holds, also through `NewType` and aliases, which can be recursive."""
    if hint is not None and id(hint) not in parents:
        yield hint
        aliased = getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None)
        for inner in (*get_args(hint), aliased):
            yield from _parts(inner, (*parents, id(hint)))

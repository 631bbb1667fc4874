"""Puts back the secrets of an `output_schema` plan, which a session service stores as Pydantic's mask."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, get_args, get_origin, get_type_hints

from pydantic import PydanticUserError, Secret, SecretBytes, SecretStr, TypeAdapter
from pydantic_core import to_jsonable_python

from amends.adk._arguments import without_fence

_MASK = "**********"
_SECRETS = (Secret, SecretStr, SecretBytes)


def has_mask(value: Any) -> bool:
    return any(each.__class__ is str and each == _MASK for each in _scalars(value))


def declares_secret(schema: Any, seen: tuple[object, ...] = ()) -> bool:
    """Return whether a type has a secret at any depth."""
    cls = get_origin(schema) or schema
    if isinstance(cls, type) and issubclass(cls, _SECRETS):
        return True
    fields: dict[str, Any] = getattr(schema, "__pydantic_fields__", {})
    parts = [*get_args(schema), *(each.annotation for each in fields.values()), getattr(schema, "__value__", None)]
    if not fields and isinstance(schema, type):  # a dataclass or a `TypedDict`
        with suppress(NameError):
            parts += get_type_hints(schema).values()
    return any(declares_secret(each, (*seen, schema)) for each in parts if each is not None and each not in seen)


def plan_dump(schema: Any, text: str) -> Any:
    """Validate a model's text again and return it as dicts and lists with secrets, or None if it is invalid."""
    with suppress(ValueError, PydanticUserError):
        adapter = TypeAdapter[Any](schema)
        return adapter.dump_python(adapter.validate_json(without_fence(text)))
    return None


def unmasked(stored: Any, dump: Any, again: Any) -> Any:
    """Replace each mask in `stored` with the secret at the same place in `dump`.

    `again` is a second dump of the same text. A mask stays if its secret differs there, because it was generated, or if
    its list was edited, because the elements may have moved.
    """
    if issubclass(dump.__class__, _SECRETS):
        return dump if stored == _MASK and dump == again else stored
    if stored.__class__ is dict and dump.__class__ is dict and again.__class__ is dict:
        keys = {str(key): key for key in dump}  # JSON has only text keys.
        return {
            key: unmasked(each, dump.get(name := keys.get(str(key))), again.get(name)) for key, each in stored.items()
        }
    if stored.__class__ is list and dump.__class__ in (list, tuple) and _is_unchanged(stored, dump, again):
        return list(map(unmasked, stored, dump, again))
    return stored


def _is_unchanged(stored: Any, dump: Any, again: Any) -> bool:
    """Return whether each value in `stored` is still that of `dump`. Generated values do not count."""
    if stored.__class__ is dict and dump.__class__ is dict and again.__class__ is dict:
        return all(_is_unchanged(stored.get(str(key)), each, again.get(key)) for key, each in dump.items())
    if stored.__class__ is list and dump.__class__ in (list, tuple):
        return len(stored) == len(dump) == len(again) and all(map(_is_unchanged, stored, dump, again))
    if isinstance(dump, _SECRETS):
        return stored in (_MASK, "")
    return bool(dump != again or stored == to_jsonable_python(dump, fallback=str))


def _scalars(value: Any) -> list[object]:
    if value.__class__ in (dict, list, tuple, set, frozenset):
        return [each for part in (value.values() if value.__class__ is dict else value) for each in _scalars(part)]
    return [value]

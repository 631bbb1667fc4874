"""Puts back what a session does not keep of an `output_schema` plan: its secrets and its excluded fields.

A session stores a `SecretStr` as a mask, and omits `exclude=True` fields and the values that `exclude_if` leaves out.
These values return from the model's text, also after a pause. A stage drops the excluded fields that its request does
not have.

A value cannot return if it was generated and is not in the model's text, or if the plan:

* was copied to another key;
* has an edited list (for a secret, the list that holds it);
* comes from an `AgentTool` or an earlier invocation; or
* was written before a pause, by an agent that is neither in `sub_agents` nor in a custom agent's field.

The saga then rolls back if a step reads the mask, or if its request leaves the excluded field unset.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any, cast, get_args, get_origin, get_type_hints

from pydantic import PydanticUserError, RootModel, Secret, SecretBytes, SecretStr, TypeAdapter
from pydantic.fields import FieldInfo
from pydantic_core import to_jsonable_python

from amends.adk._payloads.arguments import without_fence
from amends.adk._payloads.lost_fields import Hidden
from amends.adk._payloads.values import Excluded, for_fields, marks_of

_MASK = "**********"
_SECRETS = (Secret, SecretStr, SecretBytes)


def has_mask(value: Any) -> bool:
    return any(scalar.__class__ is str and scalar == _MASK for scalar in _scalars(value))


def declares_secret(schema: Any) -> bool:
    """Return whether a type has a secret at any depth."""
    return any(issubclass(kind, _SECRETS) for kind in _classes(schema))


def excluded_in(schema: Any) -> list[Hidden]:
    """Return the fields, at any depth, that every plan of a type loses. `left_out_of` finds those that only some do."""
    hidden: list[Hidden] = []
    for cls in _classes(schema):
        infos = {name: _field_infos(cls, name) for name in _field_names(cls)}
        excluded = {name for name, field_infos in infos.items() if any(info.exclude for info in field_infos)}
        for name in excluded:
            is_generated = any(info.default_factory not in (None, list, dict) for info in infos[name])
            if not is_generated:
                hidden.append(Hidden(name, visible=frozenset(infos.keys() - excluded)))
    return hidden


def left_out_of(schema: Any, text: str) -> list[Hidden]:
    """Return the fields whose values a plan loses, as with `exclude_if`. A generated value is no loss."""
    if not may_exclude(schema):
        return []
    return _left_out(dump=plan_dump(schema, text), again=plan_dump(schema, text))


def _left_out(dump: Any, again: Any) -> list[Hidden]:
    if dump.__class__ in (list, tuple) and again.__class__ in (list, tuple):
        return [lost for pair in zip(dump, again, strict=False) for lost in _left_out(*pair)]
    if dump.__class__ is not dict or again.__class__ is not dict:
        return []
    visible = {key: content for key, content in dump.items() if not isinstance(key, Excluded)}
    lost = (key for key in dump.keys() - visible.keys() if dump[key] is not None and dump[key] == again.get(key))
    hidden = [Hidden(str(key), frozenset(map(str, visible))) for key in sorted(lost)]
    for key, content in visible.items():
        hidden += _left_out(content, again.get(key))
    return hidden


def may_exclude(schema: Any) -> bool:
    infos = (info for cls in _classes(schema) for name in _field_names(cls) for info in _field_infos(cls, name))
    return any(info.exclude or getattr(info, "exclude_if", None) for info in infos)


def _field_infos(cls: type, name: str) -> list[FieldInfo]:
    return [mark for mark in marks_of(cls, name, Any) if isinstance(mark, FieldInfo)]


def _field_names(cls: type) -> list[str]:
    return list(getattr(cls, "__pydantic_fields__", ())) or list(getattr(cls, "__dataclass_fields__", ()))


def _classes(schema: Any) -> list[type]:
    """Return the classes that a type names at any depth: in its arguments, its fields and its aliases."""
    hints = [schema]
    for hint in hints:  # The list grows.
        fields: dict[str, Any] = getattr(hint, "__pydantic_fields__", {})
        parts = [*get_args(hint), *(field.annotation for field in fields.values()), getattr(hint, "__value__", None)]
        if not fields and isinstance(hint, type) and (is_dataclass(hint) or issubclass(hint, dict)):  # a `TypedDict`
            with suppress(NameError):
                parts += get_type_hints(cast("Any", hint)).values()
        hints += (part for part in parts if part is not None and part not in hints)
    origins = (get_origin(hint) or hint for hint in hints)
    return [origin for origin in origins if isinstance(origin, type)]


def plan_dump(schema: Any, text: str) -> Any:
    """Validate a model's text again and return it as dicts and lists with every field, or None if it is invalid."""
    with suppress(ValueError, PydanticUserError):
        adapter = TypeAdapter[Any](schema)
        plan = adapter.validate_json(without_fence(text))
        return _with_excluded(plan, adapter.dump_python(plan))
    return None


def _with_excluded(value: Any, dump: Any) -> Any:
    """Add to a value's dump the fields that it has left out, under `Excluded` keys."""
    if isinstance(value, RootModel):
        return _with_excluded(cast("Any", value).root, dump)
    if dump.__class__ in (list, tuple) and value.__class__ in (list, tuple) and len(dump) == len(value):
        return list(map(_with_excluded, value, dump))
    if dump.__class__ is not dict:
        return dump
    if value.__class__ is dict:
        return {key: _with_excluded(value.get(key), content) for key, content in dump.items()}
    whole = dict(dump)
    for name in _field_names(value.__class__):
        infos = _field_infos(value.__class__, name)
        part = getattr(value, name, None)
        possible_keys = [name, *(info.serialization_alias for info in infos)]
        key = next((key for key in possible_keys if key in dump), None)
        if key:
            whole[key] = _with_excluded(part, dump[key])
        elif any(info.exclude or getattr(info, "exclude_if", None) for info in infos):
            whole[Excluded(name)] = _with_excluded(part, TypeAdapter[Any](Any).dump_python(part))
    return whole


def without_excluded(value: Any) -> Any:
    if value.__class__ is dict:
        return {key: without_excluded(content) for key, content in for_fields(value, ()).items()}
    return list(map(without_excluded, value)) if value.__class__ in (list, tuple) else value


def unmasked(stored: Any, dump: Any, again: Any) -> Any:
    """Replace each mask in `stored` with the secret at the same place in `dump`, and add the excluded fields.

    `again` is a second dump of the same text. A value is not restored if it differs there, because it was generated, or
    if its list was edited, because the elements may have moved.
    """
    if issubclass(dump.__class__, _SECRETS):
        return dump if stored == _MASK and dump == again else stored
    if stored.__class__ is dict and dump.__class__ is dict and again.__class__ is dict:
        keys = {str(key): key for key in dump}  # JSON has only text keys.
        restored: dict[Any, Any] = {}
        for key, content in stored.items():
            dump_key = keys.get(str(key))
            restored[key] = unmasked(content, dump.get(dump_key), again.get(dump_key))
        excluded = (key for key in dump if isinstance(key, Excluded) and key not in stored)
        return restored | {key: dump[key] for key in excluded if dump[key] == again.get(key)}
    if stored.__class__ in (list, tuple) and dump.__class__ in (list, tuple) and _is_unchanged(stored, dump, again):
        return list(map(unmasked, stored, dump, again))
    return stored


def _is_unchanged(stored: Any, dump: Any, again: Any) -> bool:
    """Return whether each value in `stored` is still that of `dump`. Generated values do not count."""
    if stored.__class__ is dict and dump.__class__ is dict and again.__class__ is dict:
        return all(
            _is_unchanged(stored.get(str(key)), content, again.get(key))
            for key, content in for_fields(dump, ()).items()
        )
    if stored.__class__ in (list, tuple) and dump.__class__ in (list, tuple):
        return len(stored) == len(dump) == len(again) and all(map(_is_unchanged, stored, dump, again))
    if isinstance(dump, _SECRETS):
        return stored in (_MASK, "", dump)
    return bool(dump != again or stored in (dump, to_jsonable_python(dump, fallback=str)))


def _scalars(value: Any) -> list[object]:
    if value.__class__ in (dict, list, tuple, set, frozenset):
        parts = value.values() if value.__class__ is dict else value
        return [scalar for part in parts for scalar in _scalars(part)]
    return [value]

"""Writes a payload as the JSON that people read, which needs no descriptors. `class_json` reads it back."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import TYPE_CHECKING
from typing import Any as Json

from google.protobuf.json_format import MessageToDict

from amends._definition.payloads import message_class, to_message
from amends._shared.long_steps import PROGRESS_LIMIT_BYTES
from amends._shared.payloads.marks import marks_of
from amends._shared.payloads.reading import has_value
from amends._shared.payloads.rules import (
    BOX,
    BOX_KEY,
    TUPLE,
    UNION,
    Absence,
    absence,
    field_rule,
    holds_sensitive,
    payload_form,
    value_field,
)
from amends.errors import DefinitionError
from amends.v1.annotations_pb2 import PayloadField, PayloadValue

if TYPE_CHECKING:
    from collections.abc import Iterator

    from google.protobuf.descriptor import Descriptor, FieldDescriptor

    from amends.v1.payload_marks_pb2 import PayloadMarks


def public_json(value: object, what: str) -> str:
    """Encode a value that everyone who may read its saga will see, or raise `DefinitionError`."""
    kind = type(value)
    if _has_secret(message_class(kind, what).DESCRIPTOR):
        raise DefinitionError(f"{what} is never masked, so {kind.__name__} cannot have a sensitive field")

    message = to_message(kind, value, what)
    text = json.dumps(natural_json(MessageToDict(message), message), ensure_ascii=False, sort_keys=True)
    size_bytes = len(text.encode())
    if size_bytes > PROGRESS_LIMIT_BYTES:
        raise DefinitionError(f"{what} has {size_bytes:,} bytes as JSON, and the limit is {PROGRESS_LIMIT_BYTES:,}")
    return text


@lru_cache(maxsize=256)
def _has_secret(message: Descriptor) -> bool:
    return any(map(holds_sensitive, message.fields))


def natural_json(value: Json, message: Json) -> Json:
    """Return the JSON that `class_json.proto_json` reads as this message, given the message's ProtoJSON."""
    form = payload_form(message.DESCRIPTOR)
    marks = marks_of(message)
    if not form:
        return value

    for field in message.DESCRIPTOR.fields:
        for holder, place, inner in inner_messages(value, field.json_name, message, field):
            holder[place] = natural_json(holder[place], inner)
        if field.json_name in value and (field_rule(field) or PayloadField()).value.format == PayloadValue.FORMAT_JSON:
            value[field.json_name] = json.loads(json.dumps(value[field.json_name]), parse_float=_json_number)
        if form != UNION and not has_value(message, field):
            _add_absent(value, field, marks)

    if form == BOX:
        return value.get(BOX_KEY)
    if form == TUPLE:
        return [value.get(field.json_name) for field in message.DESCRIPTOR.fields]
    return value


def _json_number(text: str) -> float:
    """A JSON field stores the integer 1 as a double, which ProtoJSON prints as 1.0. A whole float has a tag instead."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _add_absent(value: Json, field: FieldDescriptor, marks: PayloadMarks | None) -> None:
    """Show None or an empty collection, unless leaving the field out means the same."""
    rule = field_rule(field) or PayloadField()
    why = absence(field, rule, marks)
    if why is Absence.NULL and rule.default_kind != PayloadField.DEFAULT_NULL:
        value[field.json_name] = None
    elif why is Absence.EMPTY and rule.default_kind != PayloadField.DEFAULT_EMPTY:
        value[field.json_name] = [] if value_field(field) is field else {}


def inner_messages(value: Json, key: str, message: Json, field: FieldDescriptor) -> Iterator[tuple[Json, Json, Json]]:
    """Yield each message of a Python class in a field, after the container and the key or index of its JSON."""
    if not (payload_form(value_field(field).message_type) and has_value(message, field)):
        return
    stored = getattr(message, field.name)
    if not field.is_repeated:
        yield value, key, stored
    elif value_field(field) is field:
        yield from ((value[key], index, inner) for index, inner in enumerate(stored))
    else:
        key_type: Json = next(iter(stored)).__class__
        for text in list(value[key]):
            map_key = (text == "true") if key_type is bool else key_type(text)
            yield value[key], text, stored[map_key]

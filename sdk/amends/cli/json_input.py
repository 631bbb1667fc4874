"""Parses users' JSON into protobuf messages.

Protobuf's parser silently changes some values: it skips characters that are not base64, rounds large numbers, and reads
`true` as 1. This module checks the JSON against the message type first, and reports the path of the offending field.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any as Json
from typing import Self, TypeVar, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.json_format import ParseDict, ParseError
from google.protobuf.message import Message

from amends._formats import cut
from amends.cli.errors import CommandError

M = TypeVar("M", bound=Message)

BASE64 = re.compile(r"(?:[\w+/-]{4})*+(?:[\w+/-]{2}={0,2}|[\w+/-]{3}=?)?", re.ASCII)
FAILED_FIELD = re.compile(r"Failed to parse (\S+) field: ")
WRAPPERS, STRUCT = "google/protobuf/wrappers.proto", "google/protobuf/struct.proto"
STRING_TYPES = ("google.protobuf.Timestamp", "google.protobuf.Duration", "google.protobuf.FieldMask")
ANY = "google.protobuf.Any"
MAX_FLOAT32 = Decimal("3.4028236e38")


class WrittenFloat(float):
    """A number with a fraction or an exponent. A `Decimal` field takes its exact `text`."""

    __slots__ = ("text",)

    text: str

    def __new__(cls, text: str) -> Self:
        number = super().__new__(cls, text)
        number.text = text
        return number


def load_json(data: str | bytes, source: str) -> Json:
    """Decode JSON text, or bytes in UTF-8, UTF-16 or UTF-32. A byte order mark is allowed. Errors name `source`."""
    try:
        text = data.removeprefix("\ufeff") if isinstance(data, str) else data
        return json.loads(text, object_pairs_hook=_unique, parse_float=WrittenFloat)
    except UnicodeDecodeError as error:
        raise CommandError(f"{source} is not UTF-8 text (byte {error.start}).") from error
    except ValueError as error:
        raise CommandError(f"{source} is not valid JSON: {error}") from error
    except RecursionError as error:
        raise CommandError(f"{source} is nested too deeply.") from error


def _unique(pairs: list[tuple[str, Json]]) -> dict[str, Json]:
    if len(result := dict(pairs)) < len(pairs):
        raise ValueError(f"duplicate key {cut(Counter(key for key, _ in pairs).most_common()[0][0])!r}")
    return result


def parse_json(
    value: Json, message: M, pool: DescriptorPool, source: str, fill: Callable[[Json, M], object] | None = None
) -> M:
    """Fill `message` from decoded JSON. `pool` resolves `Any` fields. A matching "@type" key is allowed.

    `fill` replaces `fill_message`, and its errors are reported in the same way.
    """
    kind = cast("Descriptor", message.DESCRIPTOR)
    try:
        if kind.full_name != ANY and _type_name(value) == kind.full_name:  # as `saga get --json` prints it
            value = _unwrap_any(value, kind)
        (fill or partial(fill_message, pool=pool))(value, message)
        return message
    except InvalidFieldError as error:
        path, problem = error.args
    except (ParseError, ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError) as error:
        path, problem = ".".join(FAILED_FIELD.findall(str(error))), FAILED_FIELD.sub("", str(error)).rstrip(". ")
    where = f"field {cut(path.lstrip('.'))} of {kind.full_name}" if path else kind.full_name
    raise CommandError(f"{source}: {where}: {cut(problem, 1_000)}.")


def fill_message(value: Json, message: Message, pool: DescriptorPool) -> None:
    """Check ProtoJSON and parse it into a message."""
    _check_message(value, cast("Descriptor", message.DESCRIPTOR), pool, "")
    ParseDict(value, message, descriptor_pool=pool)


def check_json(value: Json, kind: Descriptor, path: str) -> None:
    """Raise `InvalidFieldError` unless ProtoJSON has the fields and types of a message."""
    _check_message(value, kind, kind.file.pool, path)


class InvalidFieldError(Exception):
    """The arguments are the field's path and the problem."""


def _expect(holds: bool, expected: str, value: Json, path: str) -> None:
    if not holds:
        raise InvalidFieldError(path, f"expected {expected}, got {cut(json.dumps(value, ensure_ascii=False), 60)}")


def _type_name(value: Json) -> str:
    return str(cast("Json", value).get("@type", "")).rpartition("/")[2] if isinstance(value, dict) else ""


def _unwrap_any(value: Json, kind: Descriptor) -> Json:
    if kind.file.name in (WRAPPERS, STRUCT) or kind.full_name in (ANY, *STRING_TYPES):
        return value.get("value")
    return {key: item for key, item in value.items() if key != "@type"}


def _check_message(value: Json, kind: Descriptor, pool: DescriptorPool, path: str) -> None:
    if kind.file.name == WRAPPERS:
        _check_scalar(value, kind.fields_by_name["value"], path)
    elif kind.file.name == STRUCT:
        json.loads(json.dumps(value), parse_int=lambda digits: _check_double(int(digits), path))
    elif kind.full_name in STRING_TYPES:
        _expect(isinstance(value, str), "a string", value, path)
    else:
        _expect(isinstance(value, dict), "an object", value, path)
        if kind.full_name != ANY:
            _check_fields(value, kind, pool, path)
            return
        with suppress(KeyError):  # protobuf reports an unknown type
            packed = pool.FindMessageTypeByName(_type_name(value))
            _check_message(_unwrap_any(value, packed), packed, pool, path)


def _check_fields(value: Json, kind: Descriptor, pool: DescriptorPool, parent: str) -> None:
    fields = {f"[{each.full_name}]": each for each in kind.file.pool.FindAllExtensions(kind)}
    fields |= {each.name: each for each in kind.fields} | {each.json_name: each for each in kind.fields}
    seen: dict[int, str] = {}
    for key, item in value.items():
        field, path = fields.get(key), f"{parent}.{key}"
        if field is None:
            known = ", ".join(each.json_name for each in kind.fields) or "no fields"
            raise InvalidFieldError(path, f"unknown field; {kind.full_name} has {known}")
        if seen.setdefault(field.number, key) != key:
            raise InvalidFieldError(path, f"already given as {seen[field.number]}")
        if item is None:
            continue
        items = {path: item}
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            _expect(isinstance(item, dict), "an object", item, path)
            field, items = field.message_type.fields_by_name["value"], {f"{path}[{k}]": v for k, v in item.items()}
        elif field.is_repeated:
            _expect(isinstance(item, list), "an array", item, path)
            items = {f"{path}[{index}]": each for index, each in enumerate(item)}
        for path, each in items.items():
            if field.message_type is None:
                _check_scalar(each, field, path)
            else:
                _check_message(each, field.message_type, pool, path)


def _check_scalar(value: Json, field: FieldDescriptor, path: str) -> None:
    if field.cpp_type == field.CPPTYPE_STRING:
        _expect(isinstance(value, str), "a string", value, path)
        if field.type == field.TYPE_BYTES and not BASE64.fullmatch(re.sub(r"\r?\n", "", value)):
            raise InvalidFieldError(path, "the value is not base64, which JSON requires for a bytes field")
    elif field.enum_type is not None:
        names = [each.name for each in field.enum_type.values]
        _expect(value in names or bool(re.fullmatch(r"-?\d+(\.0)?", str(value))), " or ".join(names), value, path)
    elif field.type != field.TYPE_BOOL:
        _check_number(value, field, path)


def _check_number(value: Json, field: FieldDescriptor, path: str) -> None:
    try:
        number = Decimal(str(value))
    except ArithmeticError:
        return _expect(False, "a number", value, path)
    if field.type in (field.TYPE_FLOAT, field.TYPE_DOUBLE):
        limit = MAX_FLOAT32 if field.type == field.TYPE_FLOAT else 2**1024
        return _expect(not number.is_finite() or -limit < number < limit, "a number in range", value, path)
    # Protobuf converts an integer with a decimal point or an exponent through a double.
    exact = number.is_finite() and (str(value).lstrip("+-").isdecimal() or -(2**53) < number < 2**53)
    return _expect(exact, "an integer without a decimal point or exponent", value, path)


def _check_double(number: int, path: str) -> None:
    _expect(float(number) == number, "a string, because a Struct would round this number", number, path)

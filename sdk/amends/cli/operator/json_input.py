"""Parses users' JSON into protobuf messages. An error names the offending field, and quotes no sensitive value."""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any as Json
from typing import cast

from google.protobuf.descriptor import Descriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.json_format import ParseError
from google.protobuf.message import DecodeError, Message

from amends._payloads.json_checks import (
    ANY,
    InvalidFieldError,
    WrittenFloat,
    fill_message,
    type_name_in,
    unwrap_any,
)
from amends._protocol.payloads.json import MAX_DIGITS
from amends._protocol.payloads.rules import BOX, DEPTH_LIMIT, holds_sensitive, payload_form, value_field
from amends._text.formats import cut
from amends._text.inputs import BOM
from amends.cli.operator.errors import CommandError

FAILED_FIELD = re.compile(r"Failed to parse (\S+) field: ")
_HIDDEN = "the value is invalid, and is not shown because it may be sensitive"


def load_json(data: str | bytes, source: str) -> Json:
    """Decode JSON text, or bytes in UTF-8, UTF-16 or UTF-32. A byte order mark is allowed. Errors name `source`."""
    try:
        text = data.removeprefix(BOM) if isinstance(data, str) else data
        return json.loads(text, object_pairs_hook=_unique, parse_float=WrittenFloat, parse_int=_integer)
    except UnicodeDecodeError as error:
        raise CommandError(f"{source} is not UTF-8 text (byte {error.start}). Save it as UTF-8.") from error
    except ValueError as error:
        is_bare_text = isinstance(error, json.JSONDecodeError) and error.pos == 0 and error.doc[:1].isalpha()
        advice = '. Text needs double quotation marks, as in "some text".' if is_bare_text else ""
        raise CommandError(f"{source} is not valid JSON: {error}{advice}") from error
    except RecursionError as error:
        raise CommandError(f"{source} is nested too deeply: {DEPTH_LIMIT}.") from error


def _integer(text: str) -> int:
    if len(text.lstrip("-")) > MAX_DIGITS:
        raise ValueError(f"an integer has more than {MAX_DIGITS:,} digits")
    return int(text)


def _unique(pairs: list[tuple[str, Json]]) -> dict[str, Json]:
    result = dict(pairs)
    if len(result) < len(pairs):
        [(duplicate, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"duplicate key {cut(duplicate)!r}")
    return result


def parse_json[M: Message](
    value: Json, message: M, pool: DescriptorPool, source: str, fill: Callable[[Json, M], object] | None = None
) -> M:
    """Fill `message` from decoded JSON. `pool` resolves `Any` fields. A matching "@type" key is allowed.

    `fill` replaces `fill_message`, and its errors are reported in the same way.
    """
    kind = cast("Descriptor", message.DESCRIPTOR)
    try:
        if kind.full_name != ANY and type_name_in(value) == kind.full_name:  # as `saga get --json` prints it
            value = unwrap_any(value, kind)
        if fill:
            fill(value, message)
        else:
            fill_message(value, message, pool)
        message.FromString(message.SerializePartialToString())  # Only the binary parser counts each level of a Struct.
        return message
    except DecodeError, RecursionError:
        raise CommandError(f"{source} is nested too deeply: {DEPTH_LIMIT}.") from None
    except InvalidFieldError as error:
        path = error.path
        problem = str(error)
        harmless = error.problem
        quotes_value = bool(error.quote)
    except (ParseError, ValueError, TypeError, LookupError, AttributeError, OverflowError) as error:
        # Protobuf's parser names the failed field only in the text of its error.
        path = ".".join(_declared_names(kind, FAILED_FIELD.findall(str(error))))
        problem = FAILED_FIELD.sub("", str(error)).rstrip(". ")
        if path:
            problem = re.sub(rf" at {kind.name}\.\S+$", "", problem)
        harmless = _HIDDEN
        quotes_value = False

    if (sensitive := _sensitive_path(kind, path, quotes_value=quotes_value)) is not None:
        path = sensitive
        problem = harmless

    where = f"field {cut(path.lstrip('.'))} of {kind.full_name}" if path else kind.full_name
    if payload_form(kind) == BOX:  # The user has typed a bare value, and has never seen the message that holds it.
        where = cut(path.lstrip(".")) or "value"
    raise CommandError(f"{source}: {where}: {cut(problem, 1_000)}.")


def _sensitive_path(kind: Descriptor | None, path: str, *, quotes_value: bool) -> str | None:
    """If the value at a path may hold a secret, return as much of the path as an error can show."""
    names = re.findall(r"[^.]+", re.sub(r"\[.*?\]", "", path))
    for depth, name in enumerate(names, 1):
        field = kind.fields_by_name.get(name) if kind else None
        if field is None:
            break
        if field.GetOptions().debug_redact:
            return ".".join(names[:depth])  # The rest may have the keys of a sensitive dict.
        kind = value_field(field).message_type

    if kind is None:
        return None
    # The path does not say which type an `Any` holds.
    quotes_any = kind.full_name == ANY and quotes_value
    return path if quotes_any or any(map(holds_sensitive, kind.fields)) else None


def _declared_names(kind: Descriptor | None, keys: Sequence[str]) -> Iterator[str]:
    """Spell a path of JSON keys as the proto or class does."""
    for key in keys:
        fields = kind.fields if kind else ()
        field = next((field for field in fields if key in (field.json_name, field.name)), None)
        kind = value_field(field).message_type if field else None
        yield field.name if field else key

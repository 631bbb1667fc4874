"""Parses the filters and other values that operators type, in every form that the CLI and the console print."""

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import grpc
from google.protobuf.descriptor import EnumDescriptor
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from amends._client.filters import SAGA_FILTERS, Kind, option_name, states_named
from amends._protocol.saga_functions import LAUNCH_STEP
from amends._text.formats import cut, parse_enum, some_of
from amends._text.inputs import as_rfc3339, clean, parse_seconds
from amends.cli.operator.connection import Connection
from amends.cli.operator.errors import USAGE, CommandError, UsageError
from amends.cli.operator.labels import step_label
from amends.v1.operator_service_pb2 import ListDeadLettersRequest
from amends.v1.saga_pb2 import DeadLetter, Saga
from amends.v1.saga_service_pb2 import ListSagasRequest

MAX_DURATION_S = 36_500 * 86_400
NONE = "-"
"""The filter value that selects dead letters without the field."""

_WHOLE_SECOND = re.compile(r"\d\d:\d\d:\d\d(?![.,\d])")
# The name of each status code, by that name without underscores and by its number.
_STATUS_CODES = {key: code.name for code in grpc.StatusCode for key in (code.name.replace("_", ""), str(code.value[0]))}


def saga_filters(**values: Any) -> ListSagasRequest:
    """Build a request from what was given for `SAGA_FILTERS`, by name. Errors name the filters as CLI options."""
    request = ListSagasRequest()
    now = datetime.now(UTC)
    for name, value in values.items():
        if value or (value is not None and SAGA_FILTERS[name].kind is Kind.NON_EMPTY):
            _set_filter(request, name, value, now)
    request.definition_version = request.definition_version.lower()
    return request


def _set_filter(request: ListSagasRequest, name: str, value: Any, now: datetime) -> None:
    field, kind, *_ = SAGA_FILTERS[name]
    option = option_name(name)
    if name == "state":
        names = (state for text in _split(value) for state in states_named(text))
        request.states.extend(read_enums(option, Saga.State.DESCRIPTOR, names))
    elif name == "label":
        request.labels.update({key: _read_value(text) for key, text in read_labels(value).items()})
    elif name == "lock":
        request.lock_name, request.lock_value = _read_lock(value)
    elif name == "key":
        request.signal_key = read_key(value)
    elif name == "parent" and not clean(value):
        raise UsageError("Invalid --parent: the id is empty.")
    elif kind is Kind.TIME:
        set_time(getattr(request, field), option, value, now)
    elif kind is Kind.DURATION:
        getattr(request, field).FromTimedelta(read_duration(option, value))
    else:
        setattr(request, field, value if kind is Kind.FLAG else clean(value))


def set_time(time: Timestamp, option: str, text: str, now: datetime) -> None:
    """Parse the value of an option such as --since or --until into a request's field."""
    time.FromDatetime(read_instant(option, text, now))
    if option.endswith("until") and _WHOLE_SECOND.search(text):
        time.nanos = 999_999_000  # Times are printed without their fraction.


def read_key(text: str) -> str:
    """Return a signal's key without the spaces that a paste adds. A JSON string keeps them, as in `shown_key`."""
    key = _read_filter(text)
    if not key:
        raise UsageError("Invalid --key: the key is empty.")
    return key


def _read_lock(text: str) -> tuple[str, str]:
    """Parse NAME or NAME=VALUE. An unset shell variable must not select other sagas."""
    name, equals, value = text.partition("=")
    value = _read_value(value)
    if not name.strip() or (equals and not value):
        raise UsageError(f"Invalid --lock {cut(text)!r}: expected NAME=VALUE or NAME.")
    return name.strip(), value


def _read_value(text: str) -> str:
    """Return the value of a label or a lock, without the spaces that a paste adds. A JSON string can keep them."""
    return _read_filter(text) if text.startswith('"') else text.rstrip()


def as_value(value: str) -> str:
    """Return the text that selects exactly this value of a label or a lock."""
    return value if _read_value(value) == value else json.dumps(value)


def letter_filters(values: Mapping[str, str], causes: Iterable[str], cause_option: str) -> ListDeadLettersRequest:
    """Build a request from the text that was given for its string fields, by field name."""
    request = ListDeadLettersRequest(detailed_groups=True)
    request.reasons.extend(read_enums(cause_option, DeadLetter.Reason.DESCRIPTOR, causes))
    for field, text in values.items():
        setattr(request, field, clean(text) if field == "saga_id" else _read_filter(text))
    request.without_method = "method" in values and not request.method and bool(values["method"])
    if code := request.last_status_code.upper():
        request.last_status_code = _STATUS_CODES.get(re.sub(r"[-_ ]", "", code), code.replace("-", "_"))
    return request


def as_filter(value: str) -> str:
    """Return the filter that selects exactly this value. A participant may send any text as its reason, even "-"."""
    if not value:
        return NONE
    return value if value.isprintable() and _read_filter(value) == value else json.dumps(value)


def _read_filter(text: str) -> str:
    """Return the value that a filter selects. A JSON string stands for its content, and `NONE` for no value."""
    text = text.strip()
    if text.startswith('"'):
        with suppress(ValueError):
            return str(json.loads(text)).encode().decode()  # protobuf cannot encode a lone surrogate
    text = clean(text)
    return "" if text == NONE else text


async def complete_method(api: Connection, filters: ListDeadLettersRequest) -> None:
    """Make the names that the lists show match: a method such as "Payments/Void", or a compensation's function."""
    if filters.step == step_label(LAUNCH_STEP):
        filters.step = LAUNCH_STEP
    method = filters.method.removeprefix("/") or filters.step
    if not method or "." in method:
        return

    wider = ListDeadLettersRequest(page_size=1, closed_too=filters.closed_too, detailed_groups=True)
    groups = (await api.call(api.operator.ListDeadLetters, wider)).groups
    if not filters.method and any(group.step.partition(".")[0] == method for group in groups):
        return

    short_names = {group.method: group.method.rpartition(".")[2] for group in groups}
    if "/" not in method:
        participants = await api.participants()
        short_names = dict(item for participant in participants for item in participant.function_names.items())
    full_names = sorted({group.method for group in groups if short_names.get(group.method) == method})
    if len(full_names) > 1 and method not in full_names:
        raise CommandError(f"The method {cut(method)} may mean {cut(some_of(full_names), 512)}. Add its package.")
    if len(full_names) == 1:
        if not filters.method:
            filters.ClearField("step")
        filters.method = full_names[0]


def read_enum(option: str, kind: EnumDescriptor, text: str) -> Any:
    """Parse a value of the enum `kind`, in any form that the CLI prints."""
    try:
        return parse_enum(kind, clean(text))
    except ValueError as error:
        raise UsageError(f"Invalid {option}: {error}.") from error


def read_enums(option: str, kind: EnumDescriptor, texts: Iterable[str]) -> list[Any]:
    """Parse the values of an option that can be repeated or separated by commas."""
    return [read_enum(option, kind, name) for name in _split(texts)]


def _split(texts: Iterable[str]) -> list[str]:
    return [name for text in texts for name in text.strip(", ").split(",")]


def read_labels(pairs: Iterable[str]) -> dict[str, str]:
    """Parse KEY=VALUE pairs."""
    labels: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.lstrip().partition("=")
        if not key or not equals:
            raise CommandError(f"Invalid --label {cut(pair)!r}: expected KEY=VALUE.")
        if labels.setdefault(key, value) != value:
            raise CommandError(f"Invalid --label {cut(pair)!r}: the key already has another value.")
    return labels


def read_headers(pairs: Iterable[str], option: str = "--header", exit_code: int = USAGE) -> dict[str, str]:
    """Parse KEY=VALUE, or curl's "Key: value". Errors do not echo a value, which could be a secret."""
    headers: dict[str, str] = {}
    for pair in pairs:
        match = re.fullmatch(r"([^=:]+)(?:=|: *)(.*)", pair.lstrip(), re.DOTALL)
        if match is None:
            raise CommandError(f"Invalid {option}: expected KEY=VALUE, such as x-tenant=shop.", exit_code=exit_code)
        key, value = match.groups()
        if headers.setdefault(key.lower(), value) != value:
            raise CommandError(f"Invalid {option}: {cut(key)} has two different values.", exit_code=exit_code)
    return headers


def read_duration(option: str, text: str) -> timedelta:
    """Parse a positive duration such as "90s", "1h30m" or "2 min 5 s"."""
    if duration := _duration(clean(text).removeprefix("+")):
        return duration
    raise CommandError(f"Invalid {option} {cut(text)!r}: expected a positive duration such as 30s, 5m, 1h30m or 7d.")


def read_timeout(text: str | None) -> Duration | None:
    """Parse a retry's timeout. The range is checked here too, so that a bulk retry fails before it starts."""
    if text is None:
        return None
    length = _duration(clean(text))
    if not length or not timedelta(milliseconds=1) <= length <= timedelta(hours=1):
        raise UsageError(f"Invalid --timeout {cut(text)!r}: expected a duration from 1ms to 1h.")
    timeout = Duration()
    timeout.FromTimedelta(length)
    return timeout


def read_instant(option: str, text: str, now: datetime) -> datetime:
    """Parse an ISO 8601 time, which defaults to UTC, or a time relative to `now`: "2h", "2 h ago", "in 5 min"."""
    words = " ".join(clean(text).split())
    if words.lower() in ("now", "just now"):
        return now
    ago = _duration(re.sub(r"(?i) ago$", "", words))
    if ago is not None:
        return now - ago
    if words.lower().startswith("in "):
        ahead = _duration(words[3:])
        if ahead is not None:
            return now + ahead

    try:
        if re.match(r"\d{9}", words):
            raise ValueError("fromisoformat would read a Unix timestamp as a date")
        time = datetime.fromisoformat(as_rfc3339(words) or words.upper().removesuffix(" UTC"))
        return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except ValueError, OverflowError:
        expected = "a time such as 2026-11-30 or 2026-11-30T08:30 (UTC), or an age such as 2h"
        raise CommandError(f"Invalid {option} {cut(text)!r}: expected {expected}.") from None


def _duration(text: str) -> timedelta | None:
    seconds = parse_seconds(text)
    return None if seconds is None or seconds > MAX_DURATION_S else timedelta(seconds=float(seconds))

"""Options that several commands share, and their parsers."""

import functools
import getpass
import inspect
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

import typer
from google.protobuf.descriptor import EnumDescriptor

from amends._formats import cut, parse_enum
from amends._letter_groups import NONE
from amends.cli.errors import USAGE, CommandError
from amends.v1.operator_service_pb2 import ListDeadLettersRequest
from amends.v1.saga_pb2 import DeadLetter, Saga
from amends.v1.saga_service_pb2 import ListSagasRequest

TRACE_URL = "AMENDS_CONSOLE_TRACE_URL"
DEFAULT_LIMIT = 50
MAX_DURATION_S = 36_500 * 86_400
UNITS_S = {
    **dict.fromkeys(("ms", "millisecond", "milliseconds"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
    **dict.fromkeys(("w", "week", "weeks"), 604_800),
}
DURATION_PART = re.compile(r"\s*(\d{1,9}(?:\.\d{1,9})?)\s*([A-Za-z]+)")
STATES = "running, committed, compensating, compensated or compensation_failed"

Reason = Annotated[str, typer.Option(metavar="TEXT", help="The reason, for the audit log.", show_default=False)]


def command_group(description: str) -> typer.Typer:
    return typer.Typer(help=description, no_args_is_help=True, rich_markup_mode=None, add_completion=False)


def login_name() -> str:
    """Return the OS user name for the audit log, or "" if it is unknown. The coordinator does not verify it."""
    try:
        return cut(getpass.getuser(), 128)
    except (KeyError, OSError, ImportError):
        return ""


def saga_filters(  # noqa: PLR0913, PLR0917 - one argument per option
    state: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help=f"In this state: {STATES}. Repeatable.")
    ] = None,
    definition: Annotated[str, typer.Option(metavar="NAME", help="With this definition name.")] = "",
    definition_version: Annotated[str, typer.Option(metavar="VERSION", help="With this definition version.")] = "",
    label: Annotated[list[str] | None, typer.Option(metavar="KEY=VALUE", help="With this label. Repeatable.")] = None,
    attention: Annotated[bool, typer.Option("--attention", help="With an open dead letter.")] = False,
    unproven: Annotated[bool, typer.Option("--unproven", help="With an outcome that rests on an assumption.")] = False,
    owed: Annotated[bool, typer.Option("--owed", help="With compensations left to run.")] = False,
    participant: Annotated[str, typer.Option(metavar="NAME", help="With a step that this participant serves.")] = "",
    since: Annotated[str, typer.Option(metavar="TIME", help="Started at or after TIME: 2h (ago), 2026-11-30.")] = "",
    until: Annotated[str, typer.Option(metavar="TIME", help="Started at or before TIME.")] = "",
    updated_since: Annotated[str, typer.Option(metavar="TIME", help="Last updated at or after TIME.")] = "",
    updated_until: Annotated[str, typer.Option(metavar="TIME", help="Last updated at or before TIME.")] = "",
    stalled_for: Annotated[str, typer.Option(metavar="DURATION", help="No progress for this long: 5m, 1h30m.")] = "",
) -> ListSagasRequest:
    request = ListSagasRequest(
        states=[read_enum("--state", Saga.State.DESCRIPTOR, name) for each in state or [] for name in each.split(",")],
        definition_name=definition,
        definition_version=definition_version,
        labels=read_labels(label or []),
        attention_required=attention,
        unproven=unproven,
        compensations_owed=owed,
        participant=participant,
    )
    now = datetime.now(UTC)
    for field, option, text in (
        (request.earliest_create_time, "--since", since),
        (request.latest_create_time, "--until", until),
        (request.earliest_update_time, "--updated-since", updated_since),
        (request.latest_update_time, "--updated-until", updated_until),
    ):
        if text:
            field.FromDatetime(read_instant(option, text, now))
    if stalled_for:
        request.stalled_for.FromTimedelta(read_duration("--stalled-for", stalled_for))
    return request


AllCalls = Annotated[bool, typer.Option("--all", help="Show every call and attempt instead of a summary.")]
Steps = Annotated[
    list[str] | None,
    typer.Option("--step", metavar="NAME", help="Show this step or fan-out in full. Takes * and ?. Repeatable."),
]
TraceUrl = Annotated[str, typer.Option(envvar=TRACE_URL, metavar="URL", help="Link to traces. {trace_id} is replaced.")]


def _letter_filters(
    *,
    saga: Annotated[str | None, typer.Option(metavar="ID", help="Of this saga.")] = None,
    participant: Annotated[str | None, typer.Option(metavar="NAME", help="Of calls to this participant.")] = None,
    step: Annotated[str | None, typer.Option(metavar="NAME", help="Of this step.")] = None,
    definition: Annotated[str | None, typer.Option(metavar="NAME", help="Of sagas with this definition.")] = None,
    method: Annotated[
        str | None, typer.Option(metavar="NAME", help="Of package.Service/Method, or - for none.")
    ] = None,
    cause: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="With this reason, such as budget-spent. Repeatable.")
    ] = None,
    status: Annotated[str | None, typer.Option(metavar="CODE", help="With this last gRPC status code.")] = None,
    error_reason: Annotated[
        str | None, typer.Option(metavar="REASON", help="With this ErrorInfo reason, or - for none.")
    ] = None,
) -> ListDeadLettersRequest:
    return ListDeadLettersRequest(
        saga_id=saga or "",
        participant=participant,
        step=step,
        definition_name=definition,
        method="" if method == NONE else method or "",
        without_method=method == NONE,
        reasons=[read_enum("--cause", DeadLetter.Reason.DESCRIPTOR, name) for name in cause or []],
        last_status_code="" if status == NONE else status and status.upper().replace("-", "_"),
        error_reason="" if error_reason == NONE else error_reason,
        detailed_groups=True,
    )


def with_letter_filters(command: Callable[..., None]) -> Callable[..., None]:
    """Like `with_filters`, but for a `ListDeadLettersRequest`."""
    return _with_options(_letter_filters, command)


def with_filters(command: Callable[..., None]) -> Callable[..., None]:
    """Add the saga filter options to a command, which receives a `ListSagasRequest` as its first argument."""
    return _with_options(saga_filters, command)


def _with_options(build: Callable[..., object], command: Callable[..., None]) -> Callable[..., None]:
    options = inspect.signature(build).parameters
    own = list(inspect.signature(command).parameters.values())[1:]

    @functools.wraps(command)
    def run(**values: Any) -> None:
        request = build(**{name: values.pop(name) for name in options})
        command(request, **values)

    # typer builds the options from the signature and the annotations.
    parameters = [each.replace(kind=inspect.Parameter.KEYWORD_ONLY) for each in (*options.values(), *own)]
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {each.name: each.annotation for each in parameters}
    return run


def read_enum(option: str, kind: EnumDescriptor, text: str) -> Any:
    """Parse a value of the enum `kind`, in any form that the CLI prints."""
    try:
        return parse_enum(kind, text)
    except ValueError as error:
        raise CommandError(f"Invalid {option}: {error}.", exit_code=USAGE) from error


def read_labels(pairs: list[str], option: str = "--label") -> dict[str, str]:
    """Parse KEY=VALUE pairs."""
    labels: dict[str, str] = {}
    for pair in pairs:
        key, equals, value = pair.partition("=")
        if not key or not equals:
            raise CommandError(f"Invalid {option} {cut(pair)!r}: expected KEY=VALUE.")
        if labels.setdefault(key, value) != value:
            raise CommandError(f"Invalid {option} {cut(pair)!r}: the key already has another value.")
    return labels


def read_duration(option: str, text: str) -> timedelta:
    """Parse a positive duration such as "90s", "1h30m" or "2 min 5 s"."""
    if duration := _duration(text):
        return duration
    raise CommandError(f"Invalid {option} {cut(text)!r}: expected a positive duration such as 30s, 5m, 1h30m or 7d.")


def read_instant(option: str, text: str, now: datetime) -> datetime:
    """Parse an ISO 8601 time, which defaults to UTC, or a duration before `now`."""
    if (ago := _duration(text.strip().removesuffix(" ago"))) is not None:
        return now - ago
    try:
        if re.match(r"\s*\d{9}", text):
            raise ValueError("fromisoformat would read a Unix timestamp as a date")
        time = datetime.fromisoformat(text.strip().upper().removesuffix(" UTC"))
        return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        expected = "a time such as 2026-11-30 or 2026-11-30T08:30 (UTC), or an age such as 2h"
        raise CommandError(f"Invalid {option} {cut(text)!r}: expected {expected}.") from None


def _duration(text: str) -> timedelta | None:
    parts = DURATION_PART.findall(text)
    known = all(unit.lower() in UNITS_S and unit != "M" for _, unit in parts)  # "M" often means months
    if not parts or not known or DURATION_PART.sub("", text).strip():
        return None
    seconds = sum(float(count) * UNITS_S[unit.lower()] for count, unit in parts)
    return timedelta(seconds=seconds) if seconds <= MAX_DURATION_S else None

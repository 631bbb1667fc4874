"""Options that several commands share."""

import functools
import getpass
import inspect
import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from amends._operator.filters import letter_filters, saga_filters
from amends._shared.formats import cut
from amends._shared.inputs import clean, expand_home
from amends.v1.operator_service_pb2 import ListDeadLettersRequest
from amends.v1.saga_service_pb2 import ListSagasRequest

TRACE_URL = "AMENDS_CONSOLE_TRACE_URL"
DEFAULT_LIMIT = 50
STATES = "running, committed, compensating, compensated or compensation_failed"
DATE_AS_END = "A date means 00:00 UTC, so give the next date to include that day."

Reason = Annotated[str, typer.Option(metavar="TEXT", help="The reason, for the audit log.", show_default=False)]


def command_group(description: str) -> typer.Typer:
    return typer.Typer(help=description, no_args_is_help=True, rich_markup_mode=None, add_completion=False)


def user_path(value: str | Path) -> Path:
    """Parse a path option. `Path` would read an empty value as the working directory."""
    text = clean(os.fspath(value))
    if not text:
        raise typer.BadParameter("the path is empty")
    return Path(expand_home(text))


def trimmed(value: str | None) -> str | None:
    """Clean an id, a name or an address, which may have been pasted with padding. For typer's `callback`."""
    return value and clean(value)


def login_name() -> str:
    """Return the OS user name for the audit log, or "" if it is unknown. The coordinator does not verify it."""
    try:
        return cut(getpass.getuser(), 128)
    except (KeyError, OSError, ImportError):
        return ""


def _saga_filters(  # noqa: PLR0913, PLR0917 - one argument per option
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
    until: Annotated[str, typer.Option(metavar="TIME", help=f"Started at or before TIME. {DATE_AS_END}")] = "",
    updated_since: Annotated[str, typer.Option(metavar="TIME", help="Last updated at or after TIME.")] = "",
    updated_until: Annotated[
        str, typer.Option(metavar="TIME", help=f"Last updated at or before TIME. {DATE_AS_END}")
    ] = "",
    stalled_for: Annotated[str, typer.Option(metavar="DURATION", help="No progress for this long: 5m, 1h30m.")] = "",
    parent: Annotated[str | None, typer.Option(metavar="ID", help="Started by this saga: its children.")] = None,
    without_parent: Annotated[bool, typer.Option("--without-parent", help="Not started by another saga.")] = False,
    lock: Annotated[
        str | None, typer.Option(metavar="NAME[=VALUE]", help="Has or waits for this lock. The holder is first.")
    ] = None,
) -> ListSagasRequest:
    return saga_filters(
        state=state or [],
        definition=definition,
        definition_version=definition_version,
        label=label or [],
        attention=attention,
        unproven=unproven,
        owed=owed,
        participant=participant,
        since=since,
        until=until,
        updated_since=updated_since,
        updated_until=updated_until,
        stalled_for=stalled_for,
        parent=parent,
        without_parent=without_parent,
        lock=lock,
    )


AllCalls = Annotated[bool, typer.Option("--all", help="Show every call and attempt instead of a summary.")]
Steps = Annotated[
    list[str] | None,
    typer.Option(
        "--step", metavar="NAME", help="Show this step, fan-out or FIRST..LAST in full. Takes * and ?. Repeatable."
    ),
]
TraceUrl = Annotated[
    str, typer.Option(envvar=TRACE_URL, metavar="URL", callback=trimmed, help="Link to traces. {trace_id} is replaced.")
]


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
    status: Annotated[
        str | None, typer.Option(metavar="CODE", help="With this last gRPC status code, or - for none.")
    ] = None,
    error_reason: Annotated[
        str | None,
        typer.Option(metavar="REASON", help="With this ErrorInfo reason, as the list shows it, or - for none."),
    ] = None,
) -> ListDeadLettersRequest:
    given = {
        "saga_id": saga,
        "participant": participant,
        "step": step,
        "definition_name": definition,
        "method": method,
        "last_status_code": status,
        "error_reason": error_reason,
    }
    return letter_filters({field: text for field, text in given.items() if text is not None}, cause or [], "--cause")


def with_letter_filters(command: Callable[..., None]) -> Callable[..., None]:
    """Like `with_filters`, but for a `ListDeadLettersRequest`."""
    return _with_options(_letter_filters, command)


def with_filters(command: Callable[..., None]) -> Callable[..., None]:
    """Add the saga filter options to a command, which receives a `ListSagasRequest` as its first argument."""
    return _with_options(_saga_filters, command)


def _with_options(build: Callable[..., object], command: Callable[..., None]) -> Callable[..., None]:
    filter_options = inspect.signature(build).parameters
    command_options = list(inspect.signature(command).parameters.values())[1:]

    @functools.wraps(command)
    def run(**values: Any) -> None:
        request = build(**{name: values.pop(name) for name in filter_options})
        command(request, **values)

    # typer builds the options from the signature and the annotations.
    parameters = [
        parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY)
        for parameter in (*filter_options.values(), *command_options)
    ]
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return run

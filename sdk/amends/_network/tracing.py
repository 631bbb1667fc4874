"""OpenTelemetry helpers for the client, participants and the coordinator. They use only the API package."""

import traceback
from collections.abc import Generator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Literal

from opentelemetry import context
from opentelemetry.context import Context
from opentelemetry.trace import Span

from amends._process.current_step import step_tasks
from amends._text.inputs import parse_bool, variable

type ExceptionDetails = bool | Literal["ledger"]
"""Who gets an exception's message and stack. True means spans, and "ledger" means the saga's last error too."""

EXCEPTION_DETAILS = "AMENDS_EXCEPTION_DETAILS"
EXCEPTION_EVENT = "exception"
EXCEPTION_TYPE = "exception.type"

_UNTRACED = Context(suppress_instrumentation=True)  # the key that OpenTelemetry's instrumentation libraries check


def outside_trace() -> AbstractContextManager[None]:
    """Leave the current span and baggage. A task created in the block does not inherit them either."""
    return _attached(Context())


@contextmanager
def untraced() -> Generator[None]:
    """Leave the current trace, and turn auto-instrumentation off. For shared streams, heartbeats and polls.

    A task created in the block is no work of the caller, so a step that stops or refuses does not wait for it.
    """
    with step_tasks.set(None), _attached(_UNTRACED):
        yield


@contextmanager
def _attached(replacement: Context) -> Generator[None]:
    token = context.attach(replacement)
    try:
        yield
    finally:
        context.detach(token)


def exception_details_setting() -> ExceptionDetails:
    text = variable(EXCEPTION_DETAILS)
    return "ledger" if text.lower() == "ledger" else bool(parse_bool(text))


def wants_exception_details() -> bool:
    """Return whether the environment lets spans hold the messages and stacks of exceptions."""
    return bool(exception_details_setting())


def record_exception(
    span: Span, error: BaseException, *, details: bool, attributes: Mapping[str, str] | None = None
) -> None:
    """Add an `exception` event. Without `details` it has only the type, because a message may hold secrets."""
    if not span.is_recording():
        return
    kind = type(error)
    name = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
    event = {**(attributes or {}), EXCEPTION_TYPE: name}
    if details:
        event["exception.message"] = exception_message(error)
        event["exception.stacktrace"] = _encodable("".join(traceback.format_exception(error)))
    span.add_event(EXCEPTION_EVENT, event)


def exception_message(error: BaseException) -> str:
    try:
        return _encodable(str(error))
    except Exception:  # noqa: BLE001 - a broken `__str__` must not replace the error
        return "<exception str() failed>"


def _encodable(text: str) -> str:
    """Replace lone surrogates, for which an exporter would drop its whole batch."""
    return text.encode("utf-8", "replace").decode()

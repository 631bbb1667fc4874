"""Reports an unexpected exception. Its message may hold unmarked secrets, so by default only the log has it.

The status has the exception's type and, for a saga's call, its causes and its location. The participant can opt in to
the message and the stack, for its spans or for that status too. A local `amends dev` gets them in a trailer, which it
prints and does not store. A caller cannot ask for that trailer: only the participant's own registration turns it on.

A participant logs each traceback once an hour, and a single line for each repeat. After ten records in a minute, it
only counts the repeats.
"""

import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

from google.protobuf.message import Message

from amends._network.tracing import ExceptionDetails, exception_details_setting, exception_message, record_exception
from amends._protocol import headers
from amends._steps import arguments, wire
from amends._steps.errors.exception_summaries import (
    details_text,
    dev_summary,
    origin_text,
    places_in,
    without_dispatch,
)
from amends._steps.errors.rejection_messages import without_secrets
from amends._steps.exception_chains import exception_chain
from amends._steps.tracing import server_span

TRACEBACK_INTERVAL_S = 3_600.0
"""A traceback is logged again after this long, because the log may have been rotated."""
LINES_PER_MINUTE = 10
"""The most log records for one traceback. In an outage, every attempt of every waiting saga raises the same error."""
SUMMARY_INTERVAL_S = 10.0

DEV_INSTANCES: dict[str, str] = {}
"""By instance id, the participants of this process that are registered with a local `amends dev`."""


class ExceptionReporter:
    """Reports the exceptions of one participant. If `details` is None, the environment decides."""

    def __init__(self, participant: str, *, details: ExceptionDetails | None = None) -> None:
        arguments.check_exception_details(details)
        self.participant = participant
        self._details = exception_details_setting() if details is None else details
        self._logged: set[int] = set()
        self._counts = Counter[int]()  # in this minute
        self._omitted = Counter[tuple[str, str]]()
        self._minute_end_s = 0.0
        self._next_summary_s = 0.0
        self._forget_s = 0.0
        self._lock = threading.Lock()

    def log(self, source: str, error: BaseException, suffix: str = "", payloads: Iterable[Message] = ()) -> None:
        """Log an exception, without the sensitive fields of `payloads`.

        A repeated traceback gets a single line, and frequent repeats are only counted.
        """
        name = type(error).__name__
        origin = hash((source, *_origin(error)))
        self._begin_minute_if_due()
        with self._lock:
            self._counts[origin] += 1
            count = self._counts[origin]
            is_new = origin not in self._logged
            self._logged.add(origin)
            if count > LINES_PER_MINUTE:
                self._omitted[source, name] += 1
                return

        if is_new:
            log_exception(wire.log.error, f"{source} raised {name}{suffix}", error, payloads)
        else:
            note = ". Further repeats in this minute are only counted" if count == LINES_PER_MINUTE else ""
            message = without_secrets(exception_message(error), error, payloads)
            wire.log.error("%s raised %s again%s: %.500r%s", source, name, suffix, message, note)

    def log_omitted(self, *, is_final: bool = False) -> None:
        """Log how many repeats were only counted, unless that was done a moment ago and there is a later chance."""
        now_s = time.monotonic()
        with self._lock:
            if not self._omitted or (now_s < self._next_summary_s and not is_final):
                return
            omitted = self._omitted.copy()
            self._omitted.clear()
            self._next_summary_s = now_s + SUMMARY_INTERVAL_S

        for (source, name), count in omitted.items():
            wire.log.error("%s raised %s in further calls that were not logged: %d", source, name, count)

    def _begin_minute_if_due(self) -> None:
        now_s = time.monotonic()
        with self._lock:
            if now_s < self._minute_end_s:
                return
            self._minute_end_s = now_s + 60
            self._counts.clear()
            if now_s > self._forget_s:
                self._logged.clear()
                self._forget_s = now_s + TRACEBACK_INTERVAL_S
        self.log_omitted()

    def record(self, error: BaseException) -> None:
        """Add the exception to the call's server span, if there is one."""
        if (span := server_span()) is not None:
            record_exception(span, error, details=bool(self._details))

    def stored_details(self, error: BaseException, request: Message | None = None) -> str:
        """Return the message and the stack if the ledger may have them, or else ""."""
        return details_text(error, request) if self._details == "ledger" else ""

    def report(self, source: str, error: BaseException, saga_request: Message | None = None) -> wire.Refusal:
        """Record the exception, and return the status to send. `saga_request` is None for a caller outside a saga."""
        payloads = () if saga_request is None else (saga_request,)
        self.record(error)
        origin = "" if saga_request is None else origin_text(error) + self.stored_details(error, saga_request)
        refusal = wire.masked(source, error, participant=self.participant, origin=origin)
        if self.participant not in tuple(DEV_INSTANCES.values()):  # another thread may change it
            return refusal
        return replace(refusal, trailers=(*refusal.trailers, (headers.EXCEPTION, dev_summary(error, payloads))))


def log_exception(write: Callable[..., None], text: str, error: BaseException, payloads: Iterable[Message]) -> None:
    """Pass a traceback without the payloads' sensitive fields to a logger's method."""
    stack = without_dispatch(error.__traceback__)
    printed = "".join(traceback.format_exception(type(error), error, stack))
    masked = without_secrets(printed, error, payloads)
    if masked == printed:
        write("%s", text, exc_info=(type(error), error, stack))
    else:  # With `exc_info`, each log handler would format the secret again.
        write("%s\n%s", text, masked.rstrip())


def _origin(error: BaseException) -> tuple[object, ...]:
    """Return an exception's type and the places in it and its causes, without messages, which often hold ids."""
    chain = exception_chain(error)
    places = [place for link in chain for place in places_in(link)]

    # A process pool sends its worker's traceback as the message of a cause.
    lines = (line for cause in chain[1:] for line in exception_message(cause).splitlines())
    remote_places = [line for line in lines if line.startswith('  File "')]
    return type(error), *places, *remote_places

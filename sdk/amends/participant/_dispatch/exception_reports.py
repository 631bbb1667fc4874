"""Reports an unexpected exception. Its message may hold secrets, so the status has only its type.

The server span gets the message and the stack if the participant opts in. A local `amends dev` gets them in a trailer,
which it prints and does not store. A caller cannot ask for that trailer: only the participant's own registration turns
it on.
"""

from __future__ import annotations

import os
import threading
import time
import traceback
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

from amends._shared import headers
from amends._shared.tracing import exception_message, record_exception, wants_exception_details
from amends.participant import _arguments as arguments
from amends.participant import _wire as wire
from amends.participant._dispatch.tracing import server_span

MESSAGE_LIMIT_BYTES = 500
FRAME_LIMIT_BYTES = 300
FRAME_COUNT = 3
TRACEBACK_INTERVAL_S = 3_600.0
"""A traceback is logged again after this long, because the log may have been rotated."""
LINES_PER_MINUTE = 10
"""The most log records for one traceback. In an outage, every attempt of every waiting saga raises the same error."""
_SDK = f"{Path(__file__).parents[2]}{os.sep}"

DEV_INSTANCES: dict[str, str] = {}
"""By instance id, the participants of this process that are registered with a local `amends dev`."""


@dataclass(slots=True)
class _Repeats:
    """How often one traceback has occurred in the minute that ends at `end_s`."""

    end_s: float
    count: int = 0


class ExceptionReporter:
    """Reports the exceptions of one participant. If `details` is None, the environment decides."""

    def __init__(self, participant: str, *, details: bool | None = None) -> None:
        if details is not None:
            arguments.check_type("exception_details", details, bool)
        self.participant = participant
        self._details = wants_exception_details() if details is None else details
        self._logged: set[int] = set()
        self._repeats: dict[int, _Repeats] = {}
        self._forget_s = 0.0
        self._lock = threading.Lock()

    def log(self, source: str, error: BaseException, suffix: str = "") -> None:
        """Log an exception. A repeated traceback gets a single line, and frequent repeats are only counted."""
        name = type(error).__name__
        origin = hash((source, *_origin(error)))
        with self._lock:
            count, omitted_count = self._count(origin)
            is_new = origin not in self._logged
            self._logged.add(origin)

        if omitted_count > 0:
            wire.log.error("%s raised %s in further calls that were not logged: %d", source, name, omitted_count)
        if is_new:
            wire.log.error("%s raised %s%s", source, name, suffix, exc_info=error)
        elif count <= LINES_PER_MINUTE:
            note = ". Further repeats in this minute are only counted" if count == LINES_PER_MINUTE else ""
            wire.log.error("%s raised %s again%s: %.500r%s", source, name, suffix, exception_message(error), note)

    def _count(self, origin: int) -> tuple[int, int]:
        """Return a traceback's count in this minute and, if the minute is new, how many the last one omitted."""
        now_s = time.monotonic()
        if now_s > self._forget_s:
            self._logged = set()
            # A count that has not been logged yet must stay.
            self._repeats = {key: repeats for key, repeats in self._repeats.items() if repeats.count > LINES_PER_MINUTE}
            self._forget_s = now_s + TRACEBACK_INTERVAL_S

        omitted_count = 0
        repeats = self._repeats.setdefault(origin, _Repeats(end_s=now_s))
        if now_s >= repeats.end_s:
            omitted_count = max(0, repeats.count - LINES_PER_MINUTE)
            repeats.count = 0
            repeats.end_s = now_s + 60
        repeats.count += 1
        return repeats.count, omitted_count

    def record(self, error: BaseException) -> None:
        """Add the exception to the call's server span, if there is one."""
        if (span := server_span()) is not None:
            record_exception(span, error, details=self._details)

    def report(self, source: str, error: BaseException) -> wire.Refusal:
        """Record the exception, and return the status to send."""
        self.record(error)
        refusal = wire.masked(source, error, participant=self.participant)
        if self.participant not in tuple(DEV_INSTANCES.values()):  # another thread may change it
            return refusal
        return replace(refusal, trailers=(*refusal.trailers, (headers.EXCEPTION, _summary(error))))


def _origin(error: BaseException) -> tuple[object, ...]:
    """Return an exception's type and the places in its printed traceback, without messages, which often hold ids."""
    lines = "".join(traceback.format_exception(error)).splitlines()
    places = (line for line in lines if line.lstrip(" |").startswith('File "') and _SDK not in line)
    return type(error), *places


def _summary(error: BaseException) -> bytes:
    """Describe the exception and its innermost frames, preferring those of the application."""
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith(_SDK)]
    preferred = [frame for frame in frames if "site-packages" not in frame.filename] or frames
    headline = " ".join(f"{type(error).__name__}: {exception_message(error)}".split()).removesuffix(":")
    lines = [wire.cut_utf8(headline, MESSAGE_LIMIT_BYTES)]
    for frame in reversed(preferred[-FRAME_COUNT:]):
        place = f"at {frame.filename}:{frame.lineno} in {frame.name}"
        lines.append(wire.cut_utf8(place, FRAME_LIMIT_BYTES))
    return b"\n".join(lines)

"""Reports an unexpected exception. Its message may hold secrets, so the status has only its type.

The server span gets the message and the stack if the participant opts in. A local `amends dev` gets them in a trailer,
which it prints and does not store. A caller cannot ask for that trailer: only the participant's own registration turns
it on.
"""

from __future__ import annotations

import os
import time
import traceback
from dataclasses import replace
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
_SDK = f"{Path(__file__).parents[2]}{os.sep}"

DEV_INSTANCES: dict[str, str] = {}
"""By instance id, the participants of this process that are registered with a local `amends dev`."""


class ExceptionReporter:
    """Reports the exceptions of one participant. If `details` is None, the environment decides."""

    def __init__(self, participant: str, *, details: bool | None = None) -> None:
        if details is not None:
            arguments.check_type("exception_details", details, bool)
        self.participant = participant
        self._details = wants_exception_details() if details is None else details
        self._logged: set[int] = set()
        self._forget_s = 0.0

    def log(self, source: str, error: BaseException, suffix: str = "") -> None:
        """Log an exception. One that repeats a logged traceback gets a single line, with its own message."""
        if (now_s := time.monotonic()) > self._forget_s:
            self._logged = set()
            self._forget_s = now_s + TRACEBACK_INTERVAL_S
        name = type(error).__name__
        origin = hash((source, *_origin(error)))
        if origin in self._logged:
            wire.log.error("%s raised %s again%s: %.500r", source, name, suffix, exception_message(error))
        else:
            self._logged.add(origin)
            wire.log.error("%s raised %s%s", source, name, suffix, exc_info=error)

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

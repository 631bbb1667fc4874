"""Reports an unexpected exception. Its message may hold secrets, so the status has only its type.

The server span gets the message and the stack if the participant opts in. A local `amends dev` gets them in a trailer,
which it prints and does not store. A caller cannot ask for that trailer: only the participant's own registration turns
it on.
"""

from __future__ import annotations

import os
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

DEV_INSTANCES: dict[str, str] = {}
"""By instance id, the participants of this process that are registered with a local `amends dev`."""


class ExceptionReporter:
    """Reports the exceptions of one participant. If `details` is None, the environment decides."""

    def __init__(self, participant: str, *, details: bool | None = None) -> None:
        if details is not None:
            arguments.check_type("exception_details", details, bool)
        self.participant = participant
        self._details = wants_exception_details() if details is None else details

    def record(self, error: BaseException) -> None:
        """Add the exception to the call's server span, if there is one."""
        if (span := server_span()) is not None:
            record_exception(span, error, details=self._details)

    def report(self, source: str, error: BaseException) -> wire.Refusal:
        """Record the exception, and return the status to send."""
        self.record(error)
        refusal = wire.masked(source, error)
        if self.participant not in tuple(DEV_INSTANCES.values()):  # another thread may change it
            return refusal
        return replace(refusal, trailers=((headers.EXCEPTION, _summary(error)),))


def _summary(error: BaseException) -> bytes:
    """Describe the exception and its innermost frames, preferring those of the application."""
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    sdk = f"{Path(__file__).parents[2]}{os.sep}"
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith(sdk)]
    own = [frame for frame in frames if "site-packages" not in frame.filename] or frames
    headline = " ".join(f"{type(error).__name__}: {exception_message(error)}".split()).removesuffix(":")
    places = (f"at {frame.filename}:{frame.lineno} in {frame.name}" for frame in reversed(own[-FRAME_COUNT:]))
    return b"\n".join(
        (wire.cut_utf8(headline, MESSAGE_LIMIT_BYTES), *(wire.cut_utf8(each, FRAME_LIMIT_BYTES) for each in places))
    )

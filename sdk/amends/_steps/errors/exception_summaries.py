"""Describes where an exception was raised, for the saga's last error and for `amends dev`."""

import inspect
import os
import traceback
from collections.abc import Iterable
from functools import lru_cache
from itertools import takewhile
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from amends._network.tracing import exception_message
from amends._steps import wire
from amends._steps.errors.known_libraries import INSTALLED_PACKAGE
from amends._steps.errors.lost_replies import http_statuses
from amends._steps.errors.rejection_messages import rejection_message, without_secrets
from amends._steps.exception_chains import exception_chain
from amends._steps.refusals import NotDone, OutcomeUnknownError, leaves_of

DEV_MESSAGE_LIMIT_BYTES = 500
STORED_MESSAGE_LIMIT_BYTES = 200
"""The whole error of a saga function has 512 bytes, and that of a handler 1,024 after percent-encoding."""
FRAME_LIMIT_BYTES = 300
FRAME_COUNT = 3
SDK_FOLDER = f"{Path(__file__).parents[2]}{os.sep}"

_MAX_CAUSES = 10  # A chain can have a cycle.
_STANDARD_LIBRARY = f"{Path(traceback.__file__).parent}{os.sep}"


class Place(NamedTuple):
    """A line of a traceback."""

    filename: str
    lineno: int
    name: str


def places_in(error: BaseException) -> list[Place]:
    """Return the traceback without the SDK's lines, outermost first. `traceback.extract_tb` would read each file."""
    return [
        Place(frame.f_code.co_filename, line, frame.f_code.co_name)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if not frame.f_code.co_filename.startswith(SDK_FOLDER)
    ]


def without_dispatch(stack: TracebackType | None) -> TracebackType | None:
    """Begin a traceback at the line where the SDK calls other code. One that never leaves the SDK stays whole."""
    caller = entry = stack
    while entry is not None:
        if not entry.tb_frame.f_code.co_filename.startswith(SDK_FOLDER):
            return caller
        caller = entry
        entry = entry.tb_next
    return stack


def origin_text(error: BaseException) -> str:
    """Return text without values, such as " from ConnectError in shop.billing.charge (line 42)"."""
    # The message of an `OutcomeUnknownError` names its cause already.
    text = "" if isinstance(error, OutcomeUnknownError) else _cause_text(error)
    frames = _frames(error)
    return f"{text} in {_place(frames[0])}" if frames else text


def place_of(function: Any) -> str:
    """Return a function's name and line, such as "shop.billing.refund (line 42)". A test's mock has only a type."""
    original = inspect.unwrap(function)
    if not (inspect.isfunction(original) or inspect.ismethod(original)):
        return type(original).__name__
    return f"{original.__module__}.{original.__name__} (line {original.__code__.co_firstlineno})"


def details_text(error: BaseException, request: Message | None = None) -> str:
    """Return the message and the callers, to follow `origin_text`. The request's sensitive fields are masked."""
    text = ""
    bug = _bug_in(error)
    if exception_message(bug) and not isinstance(error, OutcomeUnknownError):
        request = Empty() if request is None else request
        message = " ".join(rejection_message(bug, type(request), request).split())
        kept = wire.cut_utf8(message, STORED_MESSAGE_LIMIT_BYTES).decode()
        text = f": {kept}" if kept == message else f": {kept}..."
    return text + "".join(f"; called from {_place(frame)}" for frame in _frames(error)[1:])


def dev_summary(error: BaseException, payloads: Iterable[Message] = ()) -> bytes:
    """Describe the exception and its innermost frames, one per line."""
    bug = _bug_in(error)
    message = without_secrets(exception_message(bug), bug, payloads)
    headline = " ".join(f"{type(bug).__name__}: {message}".split()).removesuffix(":")
    lines = [wire.cut_utf8(headline, DEV_MESSAGE_LIMIT_BYTES)]
    for frame in _frames(error):
        place = f"at {frame.filename}:{frame.lineno} in {frame.name}"
        lines.append(wire.cut_utf8(place, FRAME_LIMIT_BYTES))
    return b"\n".join(lines)


def _bug_in(error: BaseException) -> BaseException:
    """Return a group's first member that is no refusal, or else the exception itself."""
    return next((leaf for leaf in leaves_of(error) if not isinstance(leaf, NotDone)), error)


def _cause_text(error: BaseException) -> str:
    """Name the direct cause, the root cause and any HTTP status. A group's member counts as its cause."""
    names: list[str] = []
    link: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if link is None:
            break
        link = _bug_in(link)
        if link is not error:
            names.append(type(link).__name__)
        link = link.__cause__ if link.__suppress_context__ else link.__context__
    text = "".join(f" from {name}" for name in dict.fromkeys(names[:1] + names[-1:]))

    if statuses := http_statuses(exception_chain(error)):
        text += f" after HTTP {statuses[0]}"
    return text


def _frames(error: BaseException) -> list[Place]:
    """Return the application's innermost frames, innermost first."""
    bug = _bug_in(error)
    stack = places_in(error)
    if bug is not error:
        stack += places_in(bug)

    by_package: dict[str, list[Place]] = {}
    for frame in stack:
        installed = INSTALLED_PACKAGE.match(frame.filename)
        is_standard = not installed and frame.filename.startswith(_STANDARD_LIBRARY)
        # Generated and compiled code, such as a dataclass's `__init__` or asyncpg's protocol, has no Python file.
        if frame.filename.endswith(".py") and not is_standard:
            by_package.setdefault(installed[0] if installed else "", []).append(frame)

    # If the application is installed like its libraries, it is the package that the SDK has called.
    frames = by_package.get("") or next(iter(by_package.values()), list[Place]())
    return frames[::-1][:FRAME_COUNT]


def _place(frame: Place) -> str:
    return f"{_module_name(frame.filename)}.{frame.name} (line {frame.lineno})"


@lru_cache(maxsize=256)
def _module_name(filename: str) -> str:
    """Name a file by its packages, because its full path may hold a user's name."""
    path = Path(filename)
    packages = takewhile(lambda folder: os.access(folder / "__init__.py", os.F_OK), path.parents)
    names = [path.stem, *(package.name for package in packages)]
    return ".".join(reversed(names)).removesuffix(".__init__")

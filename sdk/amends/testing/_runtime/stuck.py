"""Says of a run that can't go on who waits where."""

from __future__ import annotations

import asyncio
import traceback
from typing import TYPE_CHECKING, Any

from amends.errors import AmendsError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

FRAMES_PER_TASK = 4


class StuckError(AmendsError):
    """A run on virtual time cannot make progress.

    The message shows where each task waits. Wrap deliberate waits in `held`, or fix the wait that never ends.
    """


class WrongLoopError(AmendsError):
    """A `Rehearsal` was created outside `run`, or `run` was called inside a running event loop."""


def format_tasks(loop: asyncio.AbstractEventLoop) -> str:
    """Describe where each task waits, one per line, innermost frame last."""
    tasks = sorted(asyncio.all_tasks(loop), key=lambda task: task.get_name())
    return "\n".join(map(_format_task, tasks))


def _format_task(task: asyncio.Task[Any]) -> str:
    frames = [traceback.extract_stack(frame, limit=1)[0] for frame in _frames(task.get_coro())][-FRAMES_PER_TASK:]
    places = [f"{frame.filename}:{frame.lineno} in {frame.name}" for frame in frames]
    return f"  {task.get_name()}: {'; '.join(places) or 'nowhere'}"


def _frames(waiting: object) -> Iterator[FrameType]:
    """Yield the frames of a coroutine's await chain."""
    while waiting is not None:
        frame = getattr(waiting, "cr_frame", None) or getattr(waiting, "gi_frame", None)
        if frame is not None:
            yield frame
        waiting = getattr(waiting, "cr_await", None) or getattr(waiting, "gi_yieldfrom", None)

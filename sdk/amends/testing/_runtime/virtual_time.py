"""An event loop with virtual time. The clock pauses during external work and otherwise jumps to the next timer.

External work is a wait for a thread, socket or database driver. The loop detects it from the module that creates each
future: futures of asyncio's primitives and of amends are completed by other tasks, and all others are external. Waits
inside `held` do not pause the clock.

When no external work is pending, callers of `turn` resume one at a time, in order, before the clock advances. Handlers
start in turns, so their threads never race and runs are deterministic.
"""

from __future__ import annotations

import asyncio
import math
import random
import selectors
import sys
import time
import traceback
from collections import deque
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar, TypeVarTuple, Unpack
from weakref import ref

from amends.errors import AmendsError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator, Iterator
    from types import FrameType

    from _typeshed import FileDescriptorLike


T = TypeVar("T")
Args = TypeVarTuple("Args")

PATIENCE_S = 30.0
"""Real seconds for which the clock may pause before a run counts as stuck."""

LONGEST = timedelta(days=2)
"""How much virtual time a run may take."""

SETTLED_BY_TASKS = frozenset(
    {
        "asyncio.locks",
        "asyncio.queues",
        "asyncio.runners",
        "asyncio.taskgroups",
        "asyncio.tasks",
        "asyncio.timeouts",
    }
)
"""asyncio modules whose futures are completed by other tasks."""

OWN_PACKAGES = ("amends.", "amends_coordinator.")

MICROS = 1_000_000

CLEAN_UP_S = 1.0
"""Real seconds allowed for cleanup after a stuck run."""

_held: ContextVar[bool] = ContextVar("amends_held", default=False)


@contextmanager
def held() -> Generator[None]:
    """Let virtual time advance while the block waits for a thread, socket or other external work."""
    token = _held.set(True)
    try:
        yield
    finally:
        _held.reset(token)


def run(
    main: Callable[[], Coroutine[Any, Any, T]],
    *,
    seed: int = 0,
    patience_s: float = PATIENCE_S,
    longest: timedelta = LONGEST,
) -> T:
    """Run an async function on a new virtual-time event loop and return its result.

    Call it from synchronous code. The same seed gives the same run. The `random` module is seeded too, and restored
    afterwards.

    Args:
        main: An async function without arguments.
        seed: Seed for IDs and jitter.
        patience_s: Real seconds for which external work may pause the virtual clock.
        longest: The maximum virtual duration.

    Raises:
        StuckError: The run deadlocked or exceeded a limit.
        WrongLoopError: An event loop is already running.
    """
    with suppress(RuntimeError):  # no loop is running, as required
        running = asyncio.get_running_loop()
        raise WrongLoopError(
            f"amends.testing.run() needs its own event loop, but {running!r} is already running: write the test "
            "as a sync function that calls run(...)"
        )
    state = random.getstate()
    random.seed(seed)
    runner = asyncio.Runner(loop_factory=lambda: VirtualLoop(seed=seed, patience_s=patience_s, longest=longest))
    try:
        return runner.run(main())
    finally:
        with suppress(StuckError):  # already reported
            runner.close()
        random.setstate(state)


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop with virtual time, created by `run`.

    Attributes:
        seed: The run's seed.
    """

    def __init__(self, *, seed: int = 0, patience_s: float = PATIENCE_S, longest: timedelta = LONGEST) -> None:
        self.seed = seed
        self._patience_s = patience_s
        self._longest_us = longest // timedelta(microseconds=1)
        self._now_us = 0
        self._moved_at_s = time.monotonic()
        self._outside: deque[ref[asyncio.Future[Any]]] = deque()
        self._held_outside: deque[ref[asyncio.Future[Any]]] = deque()
        self._watched: set[tuple[str, FileDescriptorLike]] = set()  # ("r" or "w", the socket)
        self._turns: deque[asyncio.Future[None]] = deque()
        super().__init__(_Selector(self))
        self._clock_resolution = 1 / MICROS

    def time(self) -> float:
        """Return the virtual seconds since the run began."""
        return self._now_us / MICROS

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future, and track it if external work will complete it."""
        future = super().create_future()
        module = _caller()
        if module not in SETTLED_BY_TASKS and not module.startswith(OWN_PACKAGES):
            (self._held_outside if _held.get() else self._outside).append(ref(future))
        return future

    def add_reader(self, fd: FileDescriptorLike, callback: Callable[[Unpack[Args]], Any], *args: *Args) -> None:
        """Count a watched socket as external work, except gRPC's, which is watched permanently."""
        super().add_reader(fd, callback, *args)
        self._watch("r", fd, callback)

    def remove_reader(self, fd: FileDescriptorLike) -> bool:
        """See `add_reader`."""
        self._watched.discard(("r", fd))
        return super().remove_reader(fd)

    def add_writer(self, fd: FileDescriptorLike, callback: Callable[[Unpack[Args]], Any], *args: *Args) -> None:
        """See `add_reader`."""
        super().add_writer(fd, callback, *args)
        self._watch("w", fd, callback)

    def remove_writer(self, fd: FileDescriptorLike) -> bool:
        """See `add_reader`."""
        self._watched.discard(("w", fd))
        return super().remove_writer(fd)

    def _watch(self, side: str, fd: FileDescriptorLike, callback: object) -> None:
        if not _held.get() and not str(getattr(callback, "__module__", "")).startswith("grpc"):
            self._watched.add((side, fd))

    async def turn(self) -> None:
        """Wait until no external work is pending and all earlier callers have resumed."""
        turn: asyncio.Future[None] = self.create_future()
        self._turns.append(turn)
        await turn

    def begin_next(self) -> bool:
        """Resume the next caller of `turn`. Return whether there was one."""
        while self._turns:
            turn = self._turns.popleft()
            if not turn.done():
                turn.set_result(None)
                return True
        return False

    @property
    def is_waiting_outside(self) -> bool:
        """Whether external work is pending."""
        return _any_left(self._outside) or bool(self._watched)

    @property
    def is_holding(self) -> bool:
        """Whether external work inside `held` is pending."""
        return _any_left(self._held_outside)

    def real_s_left(self) -> float:
        """Return the real seconds for which the clock may remain paused.

        Raises:
            StuckError: No time is left.
        """
        left_s = self._moved_at_s + self._patience_s - time.monotonic()
        if left_s <= 0:
            self._moved_at_s = time.monotonic()
            waited_s, self._patience_s = self._patience_s, min(self._patience_s, CLEAN_UP_S)
            raise StuckError(
                f"virtual time was paused at {self.time():.6f} s for {waited_s:g} real seconds by work that did not "
                f"finish. If the wait is deliberate, wrap it in `held()`.\n{format_tasks(self)}"
            )
        return left_s

    def jump(self, delay_s: float | None) -> None:
        """Advance the clock by `delay_s`, which is None if no timer is set.

        Raises:
            StuckError: The run deadlocked or exceeded its virtual duration.
        """
        if delay_s is None:
            raise StuckError(f"deadlock: all tasks are waiting and no timer is set.\n{format_tasks(self)}")
        self._now_us += max(1, math.ceil(delay_s * MICROS - 1e-3))
        self._moved_at_s = time.monotonic()
        if self._now_us > self._longest_us:
            too_long, self._longest_us = timedelta(microseconds=self._longest_us), sys.maxsize
            raise StuckError(
                f"the run exceeded {too_long} of virtual time. "
                f"If that is expected, call run(..., longest=...).\n{format_tasks(self)}"
            )


class _Selector(selectors.DefaultSelector):
    """Blocks in real time only while external work is pending."""

    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """See `selectors.BaseSelector`; a timeout in virtual seconds."""
        if timeout is not None and timeout <= 0:
            self._loop.real_s_left()
            # Poll only if external work is pending, and (below) before the clock advances.
            return super().select(0) if self._loop.is_waiting_outside else []
        events = super().select(0)
        if events:
            return events
        if self._loop.is_waiting_outside:
            return super().select(self._loop.real_s_left())
        if self._loop.begin_next():
            return events
        if timeout is None and self._loop.is_holding:
            return super().select(self._loop.real_s_left())
        self._loop.jump(timeout)
        return events


def _any_left(futures: deque[ref[asyncio.Future[Any]]]) -> bool:
    """Drop completed futures from the front, and return whether any remain."""
    while futures:
        future = futures[0]()
        if future is not None and not future.done():
            return True
        futures.popleft()
    return False


def _caller() -> str:
    """Return the module name of the caller's caller."""
    # The only cheap way to find a caller; asyncio and logging do the same.
    return str(sys._getframe(2).f_globals.get("__name__", ""))  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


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

"""Starts a handler only when a thread is free and its declared `concurrency` and `rate` allow it.

A call's deadline runs while it waits here, so a step waits only briefly. It is then turned away with the name of the
full limit. The coordinator takes the attempt back, queues the call, and later sends it again. The process enforces its
own limits, so they hold with several coordinators, behind a load balancer, and while a handler outlives its deadline.

A handler that waits for a saga stops counting against the threads, because that saga's steps may need them.

A method may hang on every thread that it gets. Unless it declares `concurrency`, it therefore starts a call only if as
many threads stay free as it already holds, up to a quarter of the pool. Of 16 threads, a charge that hangs takes 12,
its lookup 2 and its refund 1, which leaves one for the healthy methods. This limit has a name for each method, because
the coordinator holds back all methods together that have named the same limit. The slots of a server's `capacity` are a
second pool under the same rule. A server's only method leaves no spare room.

A long step that stops or refuses is followed by its saga's compensations, but only after a ledger write. A queued
action would take its slot meanwhile, and might keep it for an hour. So the slot is briefly *kept* for that saga.
"""

import asyncio
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count

from amends._definition.options import Limit
from amends._protocol.long_steps import KEEP_S
from amends._protocol.saga_functions import LAUNCH_STEP
from amends._steps.call import ServedMethod
from amends._steps.context import Direction, StepContext
from amends._warnings.emitting import emit
from amends._warnings.entries.steps import CALLS_QUEUED
from amends.errors import UnsupportedRuntimeError

MAX_WAIT_S = 0.1
"""A step waits for at most this time. The wait spares quick handlers a round trip."""
MAX_WAIT_FRACTION = 0.02
"""A step also waits for at most this part of its timeout."""
RATE_MARGIN = 1.02
"""Calls start a little further apart than their rate demands, because requests reach an API unevenly."""
TIMER_LAG_S = 0.005
"""A start that is late by this much does not delay the next one. Otherwise a high rate would never be reached."""
MANY_SAGA_WAITS = 32
"""While this many handlers of one method wait for sagas, further ones start slowly, so that those sagas catch up. A
fixed limit would deadlock a step that its own saga calls again."""
CROWDED_RATE = 4.0
"""The calls per second that start in that case."""
MAX_SAGA_WAITS = 1_000
"""Each handler that waits for a saga keeps a thread."""
MAX_SPARE_THREADS = 8
"""A method leaves at most this many threads free, however large the pool is."""
WARN_AFTER_S = 1.0
"""A method is reported if spare room still keeps its calls out after this long, and it was never idle meanwhile. Short
bursts need no warning."""


class LimitReachedError(Exception):
    """The handler cannot start now. A rate allows the next call after `delay_s`, which is 0 for other limits.

    `rate` is set if a declared rate is the cause. It is in calls per second.
    """

    def __init__(self, name: str, delay_s: float, rate: float | None) -> None:
        super().__init__(name)
        self.name = name
        self.delay_s = delay_s
        self.rate = rate


@dataclass(eq=False, slots=True)
class _Usage:
    """The use of one limit. `running` includes the `saga_waits`, which only the limits on threads count.

    `pool` is set for a method's part of the threads or of the capacity, if it must leave spare room there. `kept`
    has the sagas for which one slot is kept, each with the end of that time.
    """

    limit: Limit
    pool: _Usage | None = None
    running: int = 0
    saga_waits: int = 0
    next_start_s: float = -math.inf
    warn_at_s: float | None = None
    kept: dict[str, float] = field(default_factory=dict[str, float])

    @property
    def active(self) -> int:
        return self.running - self.saga_waits

    @property
    def is_full(self) -> bool:
        if self.active >= self.limit.concurrency:
            return True
        if self.pool is None:
            return False

        pool_size = self.pool.limit.concurrency
        spare_count = min(self.active, pool_size // 4, MAX_SPARE_THREADS)
        return spare_count > 0 and self.pool.active + spare_count >= pool_size

    def kept_until_s(self, permit: Permit) -> float:
        """Return until when all the free slots are kept for other calls."""
        ends_s = sorted(end_s for saga_id, end_s in self.kept.items() if saga_id != permit.undone_saga_id)
        free_count = self.limit.concurrency - self.active
        return ends_s[-int(free_count)] if 0 < free_count <= len(ends_s) else -math.inf

    def warn_of_spare_room(self, now_s: float) -> None:
        """Explain once why calls are turned away although the pool has room."""
        if self.pool is None or self.pool.is_full or not self.is_full:
            return

        if self.warn_at_s is None:
            self.warn_at_s = now_s + WARN_AFTER_S
        elif now_s >= self.warn_at_s:
            self.warn_at_s = None
            pool = self.pool.limit
            emit(CALLS_QUEUED(self.limit.name, active=self.active, pool=pool.name, size=pool.concurrency))


@dataclass(eq=False, slots=True)
class Permit:
    """One call's place in its limits. `threads` has the method's usage of threads and the pool's, or nothing."""

    declared: tuple[_Usage, ...]
    threads: tuple[_Usage, ...]
    rank: tuple[bool, int]
    loop: asyncio.AbstractEventLoop | None
    step: StepContext | None
    is_held: bool = False
    saga_waits: int = 0

    @property
    def usages(self) -> tuple[_Usage, ...]:
        return self.declared + self.threads

    @property
    def undone_saga_id(self) -> str | None:
        """The saga of a compensation or a lookup."""
        return None if self.step is None or self.step.direction is Direction.ACTION else self.step.saga_id


class Limiter:
    """The limits of one server. `threads` is None for a sync server, which has its own pool and no event loop."""

    def __init__(self, threads: int | None) -> None:
        self._pool = None if threads is None else _Usage(Limit("threads", concurrency=threads))
        self._lock = threading.Lock()
        self._usages: dict[Limit, _Usage] = {}
        self._shares: dict[Limit, _Usage] = {}  # the usages that leave spare room in a pool
        self._queues: dict[tuple[bool, str], OrderedDict[Permit, asyncio.Future[None]]] = {}
        self._arrivals = count()
        self._timer: asyncio.TimerHandle | None = None
        self._keeps_spare_threads = True
        self._keeps_spare_capacity = True

    def set_methods(self, methods: Sequence[ServedMethod]) -> None:
        """Keep no spare room that no other method could use. An interceptor does not know its server's methods."""
        self._keeps_spare_threads = sum(method.sync for method in methods) > 1
        self._keeps_spare_capacity = len(methods) > 1

    async def acquire(self, method: ServedMethod, step: StepContext | None) -> Permit:
        """Return a permit to `release`, or raise `LimitReachedError`. Compensations and lookups go first."""
        loop = None if self._pool is None else asyncio.get_running_loop()
        threads: tuple[_Usage, ...] = ()
        if self._pool and method.sync:
            # A call from outside a saga has no coordinator to queue it, so it takes any free thread.
            threads = self._pool_usages(self._pool, method, leaves_spare=self._keeps_spare_threads and step is not None)

        is_action = step is None or step.direction is Direction.ACTION
        declared = tuple(map(self._usage, method.limits))
        rank = (is_action, next(self._arrivals))
        permit = Permit(declared, threads, rank, loop, step)

        if loop is not None and (self._queues or self._take(permit) is not None):
            remaining_s = None if step is None else step.time_remaining()
            wait_s = None if remaining_s is None else min(MAX_WAIT_S, remaining_s * MAX_WAIT_FRACTION)
            key = (is_action, method.name)
            if wait_s is not None:
                _refuse_late_start(permit, len(self._queues.get(key, ())), wait_s)
            await self._wait(permit, key, wait_s)

        if not permit.is_held and (reached := self._take(permit)) is not None:
            now_s = _now_s(permit)
            reached.warn_of_spare_room(now_s)
            has_free_slot = not reached.is_full and reached.kept_until_s(permit) <= now_s
            is_rate = has_free_slot and reached.limit.rate < math.inf
            rate = reached.limit.rate / RATE_MARGIN if is_rate else None
            delay_s = max(0.0, reached.next_start_s - now_s)
            raise LimitReachedError(reached.limit.name, delay_s, rate)
        return permit

    def acquire_capacity(self, method: ServedMethod, step: StepContext, capacity: int) -> Permit:
        """Like `acquire`, for a slot of the server's capacity. It never waits, because a waiting call uses a slot."""
        pool = self._usage(Limit("capacity", concurrency=capacity))
        usages = self._pool_usages(pool, method, leaves_spare=self._keeps_spare_capacity and step.step != LAUNCH_STEP)
        permit = Permit(usages, threads=(), rank=(True, 0), loop=None, step=step)
        if (reached := self._take(permit)) is not None:
            reached.warn_of_spare_room(_now_s(permit))
            raise LimitReachedError(reached.limit.name, delay_s=0.0, rate=None)
        return permit

    def _pool_usages(self, pool: _Usage, method: ServedMethod, *, leaves_spare: bool) -> tuple[_Usage, _Usage]:
        """The method's limit comes first, so that a method that hangs names it even while the pool is full."""
        limit = Limit(f"{pool.limit.name} of {method.name}")
        # A total limit does not say how many of this process's threads the method may take.
        if not leaves_spare or any(own.concurrency < math.inf and not own.is_total for own in method.limits):
            return self._usage(limit), pool
        return self._shares.get(limit) or self._shares.setdefault(limit, _Usage(limit, pool)), pool

    def release(self, permit: Permit) -> None:
        with self._lock:
            permit.is_held = False
            for usage in permit.usages:
                usage.running -= 1
                if usage.running == 0:
                    usage.warn_at_s = None
            if permit.step is not None:
                _keep_for_rollback(permit, permit.step)
            if permit.saga_waits:  # a task that the handler left behind
                for usage in permit.threads:
                    usage.saga_waits -= 1
        if self._queues:
            self._serve()

    @contextmanager
    def saga_wait(self, permit: Permit, methods: Iterable[str]) -> Generator[None]:
        """Let another handler run while this one waits for a saga. Any thread may call this."""
        if permit.is_held:
            _refuse_endless_wait(permit, methods)
        self._count_saga_wait(permit, 1)
        if permit.loop is not None:
            with suppress(RuntimeError):  # The server has stopped.
                permit.loop.call_soon_threadsafe(self._serve)
        try:
            yield
        finally:
            self._count_saga_wait(permit, -1)

    def _count_saga_wait(self, permit: Permit, change: int) -> None:
        """Count a handler once, however many sagas it waits for."""
        with self._lock:
            was_waiting = bool(permit.saga_waits)
            permit.saga_waits += change
            is_waiting = bool(permit.saga_waits)
            if permit.is_held and is_waiting != was_waiting:
                for usage in permit.threads:
                    usage.saga_waits += 1 if is_waiting else -1

    def _usage(self, limit: Limit) -> _Usage:
        return self._usages.get(limit) or self._usages.setdefault(limit, _Usage(limit))

    def _take(self, permit: Permit) -> _Usage | None:
        """Count the call in all its limits, or return one that it has reached."""
        with self._lock:
            now_s = _now_s(permit)
            for usage in permit.usages:
                if usage.is_full or usage.next_start_s > now_s + 1e-6:  # a timer may fire that early
                    return usage
                if usage.kept and usage.kept_until_s(permit) > now_s + 1e-6:
                    return usage
            for usage in permit.usages:
                is_crowded = usage.saga_waits >= MANY_SAGA_WAITS and usage is not self._pool
                interval_s = RATE_MARGIN / (CROWDED_RATE if is_crowded else usage.limit.rate)
                usage.next_start_s = max(usage.next_start_s, now_s - TIMER_LAG_S) + interval_s
                usage.running += 1
            permit.is_held = True
        return None

    async def _wait(self, permit: Permit, key: tuple[bool, str], timeout_s: float | None) -> None:
        queue = self._queues.setdefault(key, OrderedDict())
        loop = asyncio.get_running_loop()
        started = queue[permit] = loop.create_future()
        self._serve()

        timer = None if timeout_s is None else loop.call_later(timeout_s, _end_wait, started)
        try:
            await started
        except asyncio.CancelledError:
            if permit.is_held:
                self.release(permit)
            raise
        finally:
            if timer is not None:
                timer.cancel()
            queue.pop(permit, None)
            if not queue and self._queues.get(key) is queue:
                del self._queues[key]

    def _serve(self) -> None:
        """Start the waiting calls that fit, in order. Each method has its own queue, so a full one blocks no other."""
        queues = [queue for queue in self._queues.values() if queue]
        wake_s = math.inf
        while queues:
            queues.sort(key=lambda queue: next(iter(queue)).rank)  # by the first permit of each
            first_queue = queues[0]
            permit = next(iter(first_queue))
            if (reached := self._take(permit)) is None:
                _end_wait(first_queue.pop(permit))
            elif not reached.is_full:
                wake_s = min(wake_s, max(reached.next_start_s, reached.kept_until_s(permit)))
            if reached is not None or not first_queue:
                del queues[0]

        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if wake_s == math.inf else asyncio.get_running_loop().call_at(wake_s, self._serve)


def _end_wait(started: asyncio.Future[None]) -> None:
    if not started.done():
        started.set_result(None)


def _now_s(permit: Permit) -> float:
    return time.monotonic() if permit.loop is None else permit.loop.time()  # a rehearsal's loop has virtual time


def _keep_for_rollback(permit: Permit, step: StepContext) -> None:
    """Keep the slots of a long step that has stopped or refused, and again after each call of its rollback.

    A step that fails at once keeps none, or it would slow its queue down. Nor does the retry of a compensation, which
    would starve that queue.
    """
    reports = step.state.reports
    if reports is None and step.direction is Direction.ACTION:
        return

    has_given_up = reports is not None and (reports.has_raised or reports.has_refused)
    was_long = reports is not None and reports.heartbeat_s > 0 and reports.worked_s >= KEEP_S

    for usage in permit.usages:
        continues_rollback = step.attempt == 1 and permit.undone_saga_id in usage.kept
        if (has_given_up and was_long) or continues_rollback:
            now_s = _now_s(permit)
            usage.kept = {saga_id: end_s for saga_id, end_s in usage.kept.items() if end_s > now_s}
            usage.kept[step.saga_id] = now_s + KEEP_S


def _refuse_late_start(permit: Permit, ahead_count: int, wait_s: float) -> None:
    """Turn a call away at once if a rate cannot start it in time. While it waits here, a crash leaves it in doubt."""
    for usage in permit.declared:
        rate = usage.limit.rate / RATE_MARGIN
        delay_s = usage.next_start_s - _now_s(permit) + ahead_count / rate
        if delay_s > wait_s:
            raise LimitReachedError(usage.limit.name, delay_s, rate)


def _refuse_endless_wait(permit: Permit, methods: Iterable[str]) -> None:
    """Refuse a wait that could deadlock. It is refused without load too, so that the first test finds it."""
    held = {usage.limit.name: usage.limit for usage in permit.declared if usage.limit.concurrency < math.inf}
    if held:
        for method in methods:
            service = method.partition("/")[0]
            if limit := held.get(service) or held.get(method):
                option = "total_concurrency" if limit.is_total else "concurrency"
                raise UnsupportedRuntimeError(
                    f"this step cannot wait for a saga that calls {method}: both count against the {option}= of "
                    f"{limit.name}, so the waiting steps could take every slot. Limit only steps that do not wait"
                )

    if permit.threads and permit.threads[-1].saga_waits >= MAX_SAGA_WAITS:
        raise UnsupportedRuntimeError(
            f"{MAX_SAGA_WAITS} `def` steps already wait for sagas, and each keeps a thread. Start the saga without "
            "waiting, or declare concurrency= on the step"
        )

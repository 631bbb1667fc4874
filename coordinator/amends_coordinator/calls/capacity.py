"""Queues the calls that a participant has no room for: beyond its declared capacity, or under `backpressure`.

Compensations and lookups go before actions. Each method has its own line, oldest call first, and the lines take turns,
so a burst of one step does not delay the others. A finished call passes its slot on. A non-empty queue is also polled,
because time or a new instance can make room.
"""

from __future__ import annotations

import asyncio
import itertools
from bisect import bisect_left, insort
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from amends_coordinator.calls.backpressure import Backpressure

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends_coordinator.calls.channels import Connection
    from amends_coordinator.ports.ledger import InstanceRow

TIMER_SLACK_S = 0.001
"""uvloop rounds a timer to this."""
POLL_INTERVAL_S = 0.25
_RANK = attrgetter("rank")


class Slot(NamedTuple):
    """A reservation for one call at one instance."""

    instance: InstanceRow
    connection: Connection


class WithdrawnError(Exception):
    """The call was withdrawn while it waited for a slot."""


@dataclass(eq=False, slots=True)
class Waiter:
    """A queued call. `find` tries to take a slot. `rank` orders its line, and is unique."""

    find: Callable[[], Slot | None]
    slot: asyncio.Future[Slot]
    rank: tuple[int, int]


class Line(NamedTuple):
    """Names the queued calls that can use the same slots."""

    is_action: bool
    method: str
    code_versions: frozenset[str] | None = None


@dataclass(slots=True)
class Queue:
    """The calls that wait for one participant. No line is empty, and the first has the next turn."""

    lines: dict[Line, list[Waiter]] = field(default_factory=dict[Line, list[Waiter]])
    poll: asyncio.TimerHandle | None = None

    @property
    def call_count(self) -> int:
        return sum(map(len, list(self.lines.values())))

    def remove(self, line: Line, waiter: Waiter) -> None:
        """Idempotent."""
        waiters = self.lines.get(line, [])
        index = bisect_left(waiters, waiter.rank, key=_RANK)
        if waiter in waiters[index : index + 1]:
            del waiters[index]
            if not waiters:
                del self.lines[line]


class Capacity:
    """Counts calls per instance and queues them per participant. Use it on one event loop."""

    def __init__(self) -> None:
        self._in_flight: dict[tuple[str, str], int] = {}
        self._queues: dict[str, Queue] = {}
        self._waiting: dict[str, Waiter] = {}
        self._called: set[str] = set()
        self._arrivals = itertools.count()
        self.backpressure = Backpressure()

    def has_room(self, instance: InstanceRow) -> bool:
        """Return whether the instance accepts another call. Capacity 0 means unlimited."""
        return not instance.capacity or self.in_flight(instance) < instance.capacity

    def in_flight(self, instance: InstanceRow) -> int:
        return self._in_flight.get(_key(instance), 0)

    def acquire(self, instance: InstanceRow, method: str) -> None:
        """Count a call until `release`. Unlimited instances are counted too, since they may declare a limit later."""
        key = _key(instance)
        self._in_flight[key] = self._in_flight.get(key, 0) + 1
        self.backpressure.count(instance.address, method, 1)
        self._called.add(instance.participant)

    def release(self, instance: InstanceRow, method: str) -> None:
        """Free a slot and pass it straight to the first queued call, so that no new call overtakes it."""
        key = _key(instance)
        left = self._in_flight[key] - 1
        if left:
            self._in_flight[key] = left
        else:
            del self._in_flight[key]
        self.backpressure.count(instance.address, method, -1)
        self._serve(instance.participant)

    def probe_later(self, participant: str, pause_s: float) -> None:
        """Serve a participant's queue when a pause of `backpressure` ends."""
        asyncio.get_running_loop().call_later(pause_s + TIMER_SLACK_S, self._serve, participant)

    def ramp_allows(self, instance: InstanceRow, connection: Connection) -> bool:
        return connection.ramp.allows_more_than(self.in_flight(instance), lambda: self._serve(instance.participant))

    def loads(self) -> list[tuple[str, int, int]]:
        """Return (participant, calls in flight, calls queued) for every participant called so far. Thread-safe."""
        in_flight = dict.fromkeys(list(self._called), 0)
        for (name, _), count in list(self._in_flight.items()):
            in_flight[name] = in_flight.get(name, 0) + count
        waiting = {name: queue.call_count for name, queue in list(self._queues.items())}
        return [(name, count, waiting.get(name, 0)) for name, count in sorted(in_flight.items())]

    def has_queue(self, participant: str) -> bool:
        """Return whether calls are queued for the participant. A new call must queue behind them."""
        return participant in self._queues

    async def wait(
        self,
        participant: str,
        find: Callable[[], Slot | None],
        *,
        key: str,
        line: Line,
        timeout_s: float,
        since: int = 0,
    ) -> Slot | None:
        """Queue for a slot. Return None on timeout.

        Args:
            participant: the participant whose instances are full.
            find: tries to take a slot. An exception from it fails only this call.
            key: identifies this call for `withdraw`.
            line: the calls that need the same kind of slot.
            timeout_s: the longest wait.
            since: when the step began. A call that queues again keeps its place.

        Raises:
            WithdrawnError: the call was withdrawn.
        """
        waiting = self._waiting[key] = Waiter(
            find, asyncio.get_running_loop().create_future(), (since, next(self._arrivals))
        )
        queue = self._queues.setdefault(participant, Queue())
        insort(queue.lines.setdefault(line, []), waiting, key=_RANK)
        self._serve(participant)
        try:
            await asyncio.wait((waiting.slot,), timeout=timeout_s)
        except asyncio.CancelledError:
            if waiting.slot.done() and waiting.slot.exception() is None:
                self.release(waiting.slot.result().instance, line.method)
            raise
        else:
            return waiting.slot.result() if waiting.slot.done() else None
        finally:
            queue.remove(line, waiting)
            if self._waiting.get(key) is waiting:
                del self._waiting[key]
            self._drop_if_empty(participant, queue)

    def withdraw(self, key: str) -> None:
        """Remove a call from its queue, unless it already has a slot."""
        waiting = self._waiting.get(key)
        if waiting is not None and not waiting.slot.done():
            waiting.slot.set_exception(WithdrawnError())

    def _serve(self, participant: str) -> None:
        """Assign free slots in queue order, and schedule a poll if calls remain."""
        if (queue := self._queues.get(participant)) is None:
            return
        full: set[Line] = set()
        while lines := [line for line in queue.lines if line not in full]:
            line = min(lines, key=lambda each: each.is_action)
            first = queue.lines[line][0]
            if first.slot.done() or _offer_slot(first):  # done: withdrawn
                queue.lines[line] = queue.lines.pop(line)
                queue.remove(line, first)
            else:
                full.add(line)
        if full and queue.poll is None:
            queue.poll = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._poll, participant, queue)
        self._drop_if_empty(participant, queue)

    def _poll(self, participant: str, queue: Queue) -> None:
        queue.poll = None
        self._serve(participant)

    def _drop_if_empty(self, participant: str, queue: Queue) -> None:
        if queue.lines or self._queues.get(participant) is not queue:
            return
        del self._queues[participant]
        if queue.poll is not None:
            queue.poll.cancel()


def _offer_slot(waiter: Waiter) -> bool:
    """Return whether the call's wait has ended."""
    try:
        if (slot := waiter.find()) is not None:
            waiter.slot.set_result(slot)
    except Exception as error:  # noqa: BLE001 - must not fail the finished call that released the slot
        waiter.slot.set_exception(error)
    return waiter.slot.done()


def _key(instance: InstanceRow) -> tuple[str, str]:
    # Not the instance id: a restarted process has a new id at the same address while the old lease is still valid.
    return instance.participant, instance.address

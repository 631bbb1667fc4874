"""Queues the calls that a participant has no room for: beyond its declared capacity, or under `backpressure`.

Compensations and lookups go before actions. Each method has its own line, oldest call first, and the lines take turns,
so a burst of one step does not delay the others. A finished call passes its slot on. A non-empty queue is also polled,
because time or a new instance can make room.
"""

from __future__ import annotations

import asyncio
import itertools
from bisect import bisect_left, insort
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends_coordinator.calls.backpressure import Ramp
    from amends_coordinator.calls.channels import Connection
    from amends_coordinator.calls.routes import Route
    from amends_coordinator.ports.ledger import InstanceRow

TIMER_SLACK_S = 0.001
"""uvloop rounds a timer to this."""
POLL_INTERVAL_S = 0.25
_RANK = attrgetter("rank")

Slot: TypeAlias = "tuple[Route, Connection]"
"""A reservation for one call at one instance."""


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
    """Counts calls per instance and queues them per participant. Use it on one event loop.

    Attributes:
        queues: The participants for which calls are queued. A new call must queue behind them.
    """

    def __init__(self) -> None:
        # By participant and address. A restarted process has a new id at its address while the old lease is valid.
        self._in_flight: defaultdict[str, dict[str, int]] = defaultdict(dict)
        self.queues: dict[str, Queue] = {}
        self._waiting: dict[str, Waiter] = {}
        self._arrivals = itertools.count()

    def has_room(self, instance: InstanceRow) -> bool:
        """Return whether the instance accepts another call. Capacity 0 means unlimited."""
        return not instance.capacity or self.in_flight(instance) < instance.capacity

    def in_flight(self, instance: InstanceRow) -> int:
        return self._in_flight.get(instance.participant, {}).get(instance.address, 0)

    def acquire(self, instance: InstanceRow, ramp: Ramp | None = None) -> bool:
        """Count a call until `release`. Return False, and count nothing, if the ramp holds the call back.

        Unlimited instances are counted too, since they may declare a limit later.
        """
        counts, address = self._in_flight[instance.participant], instance.address
        count = counts.get(address, 0)
        if (
            ramp
            and count >= ramp.free_calls
            and not ramp.allows_more_than(count, partial(self._serve, instance.participant))
        ):
            return False
        counts[address] = count + 1
        return True

    def release(self, instance: InstanceRow) -> None:
        """Free a slot and pass it straight to the first queued call, so that no new call overtakes it."""
        counts, address = self._in_flight[instance.participant], instance.address
        if left := counts[address] - 1:
            counts[address] = left
        else:
            del counts[address]
        if self.queues:
            self._serve(instance.participant)

    def probe_later(self, participant: str, pause_s: float) -> None:
        """Serve a participant's queue when a pause of `backpressure` ends."""
        asyncio.get_running_loop().call_later(pause_s + TIMER_SLACK_S, self._serve, participant)

    def loads(self) -> list[tuple[str, int, int]]:
        """Return (participant, calls in flight, calls queued) for every participant called so far. Thread-safe."""
        in_flight = {name: sum(counts.values()) for name, counts in self._in_flight.copy().items()}
        waiting = {name: queue.call_count for name, queue in list(self.queues.items())}
        return [(name, count, waiting.get(name, 0)) for name, count in sorted(in_flight.items())]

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
        queue = self.queues.setdefault(participant, Queue())
        insort(queue.lines.setdefault(line, []), waiting, key=_RANK)
        self._serve(participant)
        try:
            await asyncio.wait((waiting.slot,), timeout=timeout_s)
        except asyncio.CancelledError:
            if waiting.slot.done() and waiting.slot.exception() is None:
                route, connection = waiting.slot.result()
                connection.backpressure.in_flight[line.method] -= 1
                self.release(route.instance)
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
        if (queue := self.queues.get(participant)) is None:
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
        if queue.lines or self.queues.get(participant) is not queue:
            return
        del self.queues[participant]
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

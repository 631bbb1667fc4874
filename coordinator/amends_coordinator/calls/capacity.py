"""Enforces the concurrency limit that each participant instance declares.

When all ready instances of a participant are full, calls queue in order, compensations and lookups before actions. A
finished call passes its slot to the head of the queue. A non-empty queue is also polled, because a new or reconnected
instance adds capacity.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends_coordinator.calls.channels import Connection
    from amends_coordinator.ports.ledger import InstanceRow

POLL_INTERVAL_S = 0.25


class Slot(NamedTuple):
    """A reservation for one call at one instance."""

    instance: InstanceRow
    connection: Connection


class WithdrawnError(Exception):
    """The call was withdrawn while it waited for a slot."""


@dataclass(eq=False, slots=True)
class Waiter:
    """A queued call. `find` tries to take a slot. Hashed by identity, so it can leave any position in the queue."""

    find: Callable[[], Slot | None]
    slot: asyncio.Future[Slot]


@dataclass(slots=True)
class Queue:
    """The calls that wait for one participant, in order."""

    urgent: dict[Waiter, None] = field(default_factory=dict[Waiter, None])
    others: dict[Waiter, None] = field(default_factory=dict[Waiter, None])
    poll: asyncio.TimerHandle | None = None


class Capacity:
    """Counts calls per instance and queues them per participant. Use it on one event loop."""

    def __init__(self) -> None:
        self._in_flight: dict[tuple[str, str], int] = {}
        self._queues: dict[str, Queue] = {}
        self._waiting: dict[str, Waiter] = {}
        self._called: set[str] = set()

    def has_room(self, instance: InstanceRow) -> bool:
        """Return whether the instance accepts another call. Capacity 0 means unlimited."""
        return not instance.capacity or self.in_flight(instance) < instance.capacity

    def in_flight(self, instance: InstanceRow) -> int:
        return self._in_flight.get(_key(instance), 0)

    def acquire(self, instance: InstanceRow) -> None:
        """Count a call until `release`. Unlimited instances are counted too, since they may declare a limit later."""
        key = _key(instance)
        self._in_flight[key] = self._in_flight.get(key, 0) + 1
        self._called.add(instance.participant)

    def release(self, instance: InstanceRow) -> None:
        """Free a slot and pass it straight to the first queued call, so that no new call overtakes it."""
        key = _key(instance)
        left = self._in_flight[key] - 1
        if left:
            self._in_flight[key] = left
        else:
            del self._in_flight[key]
        if instance.participant in self._queues:
            self._serve(instance.participant)

    def loads(self) -> list[tuple[str, int, int]]:
        """Return (participant, calls in flight, calls queued) for every participant called so far. Thread-safe."""
        in_flight = dict.fromkeys(list(self._called), 0)
        for (name, _), count in list(self._in_flight.items()):
            in_flight[name] = in_flight.get(name, 0) + count
        waiting = {name: len(queue.urgent) + len(queue.others) for name, queue in list(self._queues.items())}
        return [(name, count, waiting.get(name, 0)) for name, count in sorted(in_flight.items())]

    def has_queue(self, participant: str) -> bool:
        """Return whether calls are queued for the participant. A new call must queue behind them."""
        return participant in self._queues

    async def wait(
        self, participant: str, find: Callable[[], Slot | None], *, key: str, urgent: bool, timeout_s: float
    ) -> Slot | None:
        """Queue for a slot. Return None on timeout.

        Args:
            participant: the participant whose instances are full.
            find: tries to take a slot. An exception from it fails only this call.
            key: identifies this call for `withdraw`.
            urgent: whether the call goes ahead of non-urgent calls.
            timeout_s: the longest wait.

        Raises:
            WithdrawnError: the call was withdrawn.
        """
        waiting = self._waiting[key] = Waiter(find, asyncio.get_running_loop().create_future())
        queue = self._queues.setdefault(participant, Queue())
        waiters = queue.urgent if urgent else queue.others
        waiters[waiting] = None
        self._serve(participant)
        try:
            await asyncio.wait((waiting.slot,), timeout=timeout_s)
        except asyncio.CancelledError:
            if waiting.slot.done() and waiting.slot.exception() is None:
                self.release(waiting.slot.result().instance)
            raise
        else:
            return waiting.slot.result() if waiting.slot.done() else None
        finally:
            waiters.pop(waiting, None)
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
        queue = self._queues[participant]
        for waiters in (queue.urgent, queue.others):
            while waiters:
                first = next(iter(waiters))
                if first.slot.done():  # withdrawn
                    del waiters[first]
                    continue
                try:
                    slot = first.find()
                except Exception as error:  # noqa: BLE001 - must not fail the finished call that released the slot
                    del waiters[first]
                    first.slot.set_exception(error)
                    continue
                if slot is None:
                    self._schedule_poll(participant, queue)
                    return
                del waiters[first]
                first.slot.set_result(slot)
        self._drop_if_empty(participant, queue)

    def _schedule_poll(self, participant: str, queue: Queue) -> None:
        if queue.poll is None:
            queue.poll = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._poll, participant, queue)

    def _poll(self, participant: str, queue: Queue) -> None:
        queue.poll = None
        self._serve(participant)

    def _drop_if_empty(self, participant: str, queue: Queue) -> None:
        if queue.urgent or queue.others or self._queues.get(participant) is not queue:
            return
        del self._queues[participant]
        if queue.poll is not None:
            queue.poll.cancel()


def _key(instance: InstanceRow) -> tuple[str, str]:
    # Not the instance id: a restarted process has a new id at the same address while the old lease is still valid.
    return instance.participant, instance.address

"""Per-participant quotas on the sagas held in memory.

A loaded saga holds a slot at the participant of each pending call. One participant may use half of the capacity that
the other participants' sagas leave, so even several slow or hung ones leave room for the rest. A saga that finds a
quota full makes no call. It waits in the ledger and is claimed in order when slots are free. A saga in backoff unloads
at once if others need its slot.

A quota also limits the size of its sagas, to twice the room that is left in their pool (see `memory.pools`). One slow
participant thus leaves a third of a pool to the others, and a second one a third of that. Large sagas have a quota of
their own at each participant, so they never delay small ones.

After several unanswered attempts in a row, a participant's quota shrinks to a few probing sagas, because thousands of
failing calls would reveal nothing more. Each reply then adds one slot, so a recovering participant is not overrun.

A saga that can move on without an answer, such as one at a best-effort step, waits in a second queue. While the
participant replies, the quota limits that queue too. While it is silent, those sagas are loaded whenever they are due,
and an attempt that finds the quota full counts as not sent. A saga with a running signal or effect timeout joins no
queue. See `core.outages`.
"""

from __future__ import annotations

import sys
from collections import Counter
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

from msgspec import Struct

from amends_coordinator.core.budget import NO_ANSWER_CODES, unanswered
from amends_coordinator.core.model.saga import IndexedIntents
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.core.outages import waits_only_for_calls, waits_while_participant_replies
from amends_coordinator.definitions.errors import PayloadError
from amends_coordinator.engine.memory.pools import GROWTH_BEFORE_LEAVING
from amends_coordinator.ports.ledger import ClaimQuota
from amends_coordinator.ports.ledger.deployments import CODE_MISMATCH
from amends_coordinator.ports.ledger.waiting import WaitKind, WaitReason, quota_queue
from amends_coordinator.ports.participants import FULL, service_of
from amends_coordinator.sizes import LARGE_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from amends_coordinator.core.model.answer import AttemptResult
    from amends_coordinator.core.model.ids import Instant, StepName
    from amends_coordinator.core.model.plan import StepPlan
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.core.model.states import Direction
    from amends_coordinator.definitions.compiled import CompiledDefinition
    from amends_coordinator.engine.execution.uptime import UptimeTracker
    from amends_coordinator.engine.memory.pools import MemoryBudget, Pool
    from amends_coordinator.ports.clock import Clock
    from amends_coordinator.ports.ledger import StoredSaga
    from amends_coordinator.ports.participants import Directory


THROTTLE_AFTER_ATTEMPTS = 10

PROBE_LIMIT = 16

SILENT_AFTER_US = 1_000_000
"""After this long without a reply, a participant's second queue is no longer limited."""

SECOND_QUEUE = " (until silent)"
"""Ends the name of a participant's second queue. No participant can have such a name."""

LARGE_QUOTA = " (large)"
"""Ends the name of a participant's quota for large sagas."""

NOT_SERVING = " (not serving)"
"""Ends the name of the quota for calls that name a participant without their service."""

OTHER_CODE = " (other code)"
"""Ends the name of the quota for sagas that wait for another version of a participant's code."""

BYTES_PER_FREE_BYTE = 2

IGNORED_GROWTH_BYTES = 16 << 10
"""A saga that grows by less keeps its slot, so that an ordinary one need not queue again after each step."""

EARLY_SWEEP_FRACTION = 0.1
"""The fraction of a limit that must be free before an early sweep, which costs a transaction."""

_SUCCEEDED = Outcome.SUCCEEDED
_queue_of = lru_cache(maxsize=1_024)(quota_queue)  # every write names a queue


class Quota(Struct):
    """One participant's usage.

    Attributes:
        silent_since_s: The elapsed time at the last reply, or when calls began after an idle period.
        pool: The memory that its sagas use.
        held: Slots in use.
        held_bytes: The size of their sagas.
        unanswered: Consecutive attempts without a reply.
        throttle: A reduced limit, or 0 for the normal one.
        backlogged: Sagas may be waiting for this participant in the ledger.
    """

    silent_since_s: float
    pool: Pool
    held: int = 0
    held_bytes: int = 0
    unanswered: int = 0
    throttle: int = 0
    backlogged: bool = False

    @property
    def is_unused(self) -> bool:
        return not (self.held or self.unanswered or self.throttle or self.backlogged)

    @property
    def exceeds_memory(self) -> bool:
        return self.held > 0 and self.held_bytes > BYTES_PER_FREE_BYTE * self.pool.room_bytes


class Quotas:
    """The quotas of all participants. `on_slots_freed` is called when a claim for waiting sagas is worthwhile.

    Attributes:
        saga_count: The sagas that hold at least one slot. Each `QuotaReservation` counts its own.
    """

    def __init__(self, limit: int, clock: Clock, memory: MemoryBudget, *, on_slots_freed: Callable[[], None]) -> None:
        self._clock = clock
        self._memory = memory
        self._normal_limit = limit
        self._on_slots_freed = on_slots_freed
        self._quotas: dict[str, Quota] = {}
        self._generation = 0
        self.saga_count = 0

    def _quota(self, name: str) -> Quota:
        quota = self._quotas.get(name)
        if quota is None:
            pool = self._memory.large if name.endswith(LARGE_QUOTA) else self._memory.small
            quota = self._quotas[name] = Quota(self._clock.elapsed_s(), pool)
        return quota

    def silent_us(self, name: str) -> int | None:
        """Return how long a participant has replied to no call, or None if no saga uses it."""
        quota = self._quotas.get(name)
        return None if quota is None else self._silent_us(quota)

    def _silent_us(self, quota: Quota) -> int:
        if quota.exceeds_memory and not quota.unanswered:
            return 0  # it may have only a few long calls, and none has failed
        return int((self._clock.elapsed_s() - quota.silent_since_s) * 1e6)

    def acquire(self, name: str, size_bytes: int = 0) -> bool:
        """Take a slot, or return False if the quota is full. An empty quota is never full."""
        quota = self._quotas.get(name) or self._quota(name)
        if not quota.held:
            if not quota.unanswered:
                quota.silent_since_s = self._clock.elapsed_s()
        elif quota.held >= self._limit(quota):
            quota.backlogged = True
            self._generation += 1
            return False
        quota.held += 1
        quota.held_bytes += size_bytes
        return True

    def release(self, name: str, size_bytes: int = 0) -> None:
        quota = self._quotas[name]
        quota.held -= 1
        quota.held_bytes -= size_bytes
        if not quota.backlogged:
            if not quota.held and quota.is_unused:
                del self._quotas[name]
        elif not quota.unanswered:
            limit = self._limit(quota)
            if limit - quota.held >= max(1, int(limit * EARLY_SWEEP_FRACTION)):
                self._on_slots_freed()

    def is_backlogged(self, name: str) -> bool:
        """Whether sagas may be waiting for this participant in the ledger."""
        quota = self._quotas.get(name)
        return quota is not None and (quota.backlogged or quota.held > self._limit(quota))

    def mark_backlog(self, names: Iterable[str]) -> None:
        """Record that a new saga waits for these participants in the ledger."""
        self._generation += 1
        for name in names:
            self._quota(name).backlogged = True

    def record_answer(self, name: str, answer: AttemptResult) -> None:
        """Shrink or grow a participant's limit after an attempt."""
        if answer.outcome is not _SUCCEEDED and not _got_reply(answer):
            if answer.reason != FULL and not answer.others_answered:
                self._unanswered(name)
            return
        quota = self._quotas.get(name)
        if quota is None:
            return
        quota.silent_since_s = self._clock.elapsed_s()
        quota.unanswered = 0
        if quota.throttle:
            quota.throttle = quota.throttle + 1 if quota.throttle < self._normal_limit else 0

    def _unanswered(self, name: str) -> None:
        quota = self._quota(name)
        quota.unanswered += 1
        if quota.unanswered >= THROTTLE_AFTER_ATTEMPTS:
            quota.throttle = min(PROBE_LIMIT, self._normal_limit)

    def _limit(self, quota: Quota) -> int:
        """The normal limit is half of the node, so two other sagas lower it by one."""
        others = self.saga_count - quota.held
        limit = max(1, self._normal_limit - others // 2) if others > 0 else self._normal_limit
        if quota.throttle:
            limit = min(limit, quota.throttle)
        return min(limit, quota.held) if quota.exceeds_memory else limit

    def room(self, *, is_served: Callable[[str], bool]) -> ClaimSlots:
        """Return the free slots for a claim.

        Args:
            is_served: Whether exactly one participant serves a service. If so, sagas that had no target for that
                service are no longer throttled.
        """
        left: dict[WaitReason, int] = {}
        for name, quota in self._quotas.items():
            if quota.unanswered and is_served(name.removesuffix(LARGE_QUOTA)):
                quota.unanswered = quota.throttle = 0
            free = left[quota_queue(name)] = max(0, self._limit(quota) - quota.held)
            left[quota_queue(name + SECOND_QUEUE)] = sys.maxsize if self._silent_us(quota) >= SILENT_AFTER_US else free
        return ClaimSlots(ClaimQuota(each=self._limit(Quota(0.0, self._memory.small)), left=left), self._generation)

    def claimed(self, room: ClaimSlots, taken: dict[WaitReason, int], *, complete: bool) -> None:
        """Update the backlog flags after a claim.

        Args:
            room: The free slots that the claim was given.
            taken: The number of claimed sagas per queue.
            complete: The claim was not cut short by its overall limit.
        """
        counts: Counter[str] = Counter()
        for queue, count in taken.items():
            if queue.kind is WaitKind.QUOTA:
                counts[queue.name.removesuffix(SECOND_QUEUE)] += count
        for name, count in counts.items():
            if count >= room.room.left.get(quota_queue(name), room.room.each):
                self._quota(name).backlogged = True
        if not complete or room.generation != self._generation:
            return
        for name, quota in tuple(self._quotas.items()):
            queue = quota_queue(name)
            if quota.backlogged and counts[name] < room.room.left.get(queue, room.room.each):
                quota.backlogged = False
                if quota.is_unused:
                    del self._quotas[name]


@dataclass(frozen=True, slots=True)
class ClaimSlots:
    """A snapshot of free slots. `generation` reveals whether sagas were queued after it was taken."""

    room: ClaimQuota
    generation: int


def _got_reply(answer: AttemptResult) -> bool:
    if answer.outcome is Outcome.NOT_SENT:
        return bool(answer.status_code or answer.retry_delay_us)  # a rate ends by itself, but full threads may be hung
    return answer.outcome is not Outcome.UNKNOWN or answer.status_code not in NO_ANSWER_CODES


class QuotaReservation:
    """The quota slots held by one loaded saga. The saga's size selects one of each participant's quotas."""

    __slots__ = ("_held", "_quotas", "_size_bytes", "_suffix", "denied", "names")

    def __init__(self, quotas: Quotas) -> None:
        self._quotas = quotas
        self._held: tuple[str, ...] = ()
        self._size_bytes = 0
        self._suffix: str = ""
        self.names: tuple[str, ...] = ()
        """The participants of the saga's pending calls."""
        self.denied: tuple[str, ...] = ()
        """Those of them whose quota was full."""

    def move(self, names: tuple[str, ...], size_bytes: int = 0) -> None:
        """Hold slots at exactly these participants. A saga keeps its slots until it outgrows them."""
        suffix = LARGE_QUOTA if size_bytes > LARGE_BYTES else ""
        fits = suffix == self._suffix and size_bytes <= self._size_bytes * GROWTH_BEFORE_LEAVING + IGNORED_GROWTH_BYTES
        if fits and names == self.names:
            return
        quotas, held = self._quotas, self._held
        kept = tuple(filter(names.__contains__, held)) if fits else ()
        if held and not kept:
            quotas.saga_count -= 1
        for name in held:
            if name not in kept:
                quotas.release(name + self._suffix, self._size_bytes)
        if not kept:
            self._size_bytes, self._suffix = size_bytes, suffix
        self.names, self.denied, held = names, (), kept
        for name in names:
            if name in kept:
                continue
            if quotas.acquire(name + suffix, self._size_bytes):
                held += (name,)
            else:
                self.denied += (name,)
        if held and not kept:
            quotas.saga_count += 1
        self._held = held

    def admits(self, name: str) -> bool:
        """Whether the saga holds a slot at this participant or can take one now."""
        if name not in self.denied:
            return True
        if not self._quotas.acquire(name + self._suffix, self._size_bytes):
            return False
        self._quotas.saga_count += not self._held
        self._held += (name,)
        self.denied = tuple(each for each in self.denied if each != name)
        return True

    @property
    def blocks_others(self) -> bool:
        """Whether other sagas wait for a slot that this one holds."""
        for name in self.names:  # noqa: SIM110 - `any` takes twice as long
            if self._quotas.is_backlogged(name + self._suffix):
                return True
        return False

    def waits_for(self, saga: Saga, names: tuple[str, ...], size_bytes: int = 0) -> WaitReason | None:
        """Return the queue to store as `Write.waits_for`.

        A saga with several participants continues at those with free slots. If none has any, it queues for the first.
        Otherwise it would be loaded and unloaded in a loop, delaying other sagas.
        """
        suffix = LARGE_QUOTA if size_bytes > LARGE_BYTES else ""
        if len(names) == 1:
            if waits_only_for_calls(saga):
                return _queue_of(names[0] + suffix)
            return _queue_of(names[0] + suffix + SECOND_QUEUE) if waits_while_participant_replies(saga) else None
        is_queued = names and all(name in self.denied or self._quotas.is_backlogged(name + suffix) for name in names)
        return _queue_of(names[0] + suffix) if is_queued and waits_only_for_calls(saga) else None

    @property
    def quotas(self) -> tuple[str, ...]:
        """The names of the quotas that the saga holds or waits for."""
        return tuple(name + self._suffix for name in self.names)

    def silent_us(self, name: str) -> int | None:
        return self._quotas.silent_us(name + self._suffix)

    def record_answer(self, name: str, answer: AttemptResult) -> None:
        self._quotas.record_answer(name + self._suffix, answer)

    def release(self) -> None:
        """Release all slots. Idempotent."""
        if self.names:
            self.move(())


def quota_names(saga: Saga, definition: CompiledDefinition, directory: Directory) -> tuple[str, ...]:
    """Return the quota names of a saga's pending calls, or of its first steps if it has not begun."""
    if saga.begun:
        return pending_quota_names(saga, directory)
    names = [_first_quota_name(saga, step, definition, directory) for step in saga.plan.first_steps]
    return tuple(dict.fromkeys(names))


def pending_quota_names(saga: Saga, directory: Directory | None = None) -> tuple[str, ...]:
    """Return the quota names of a saga's pending calls."""
    intents = IndexedIntents.of(saga.intents)
    names: tuple[str, ...] = ()
    for participant, service, _ in intents.routes:
        if service:
            names += (quota_name(participant, service, directory),)
    if len(names) != 1:
        return tuple(dict.fromkeys(names)) if names else ()
    for key in intents.pending:
        call = intents.by_key[key]
        ended = call.attempts[:-1] if call.next_attempt_time is None else call.attempts
        if not (ended and ended[-1].reason.startswith(CODE_MISMATCH)):
            return names
    return (names[0] + OTHER_CODE,)


def queued_us(stored: StoredSaga, now: Instant, uptime: UptimeTracker) -> dict[tuple[StepName, Direction], int]:
    """Return how long the retry of each unanswered call was overdue while its saga waited to be loaded.

    A hold, a crash and coordinator downtime do not count (S12).
    """
    due_time, queue = stored.saga.due_time, stored.waits_for
    if due_time is None or due_time >= now or stored.crash_count or (queue and queue.kind is not WaitKind.QUOTA):
        return {}
    waits: dict[tuple[StepName, Direction], int] = {}
    for call in filter(unanswered, stored.saga.pending):
        if call.next_attempt_time is not None and call.next_attempt_time < now:
            node = call.attempts[-1].node
            takeover_time = due_time if node == stored.owner else uptime.handover_time(node) or now
            waits[call.key] = now - max(due_time, uptime.since(now), takeover_time, call.next_attempt_time)
    return waits


def quota_name(participant: str, service: str, directory: Directory | None) -> str:
    """Return the quota that a call counts against: its participant's, or its service's if none was chosen.

    A call that its participant cannot receive counts apart. It gets no reply, and would throttle the calls that do.
    """
    if participant and directory is not None and not directory.may_serve(participant, service):
        return participant + NOT_SERVING
    return participant or service


def _first_quota_name(saga: Saga, step: StepPlan, definition: CompiledDefinition, directory: Directory) -> str:
    service = service_of(step.action.method)
    try:
        named = definition.participant(saga, step.name)
    except PayloadError:
        named = ""  # the driver will report the corrupt input
    if not named and len(serving := directory.serving(service)) == 1:
        named = serving[0]
    return quota_name(named, service, directory)

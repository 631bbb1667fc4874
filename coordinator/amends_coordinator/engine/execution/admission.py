"""Decides whether holds, draining, quotas and memory admit a call, and whether its saga must make room for others."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from amends_coordinator.core.children import owes_delivery
from amends_coordinator.core.index.view import SagaView
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.saga import idempotency_key
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.core.outages import max_queue_wait_us
from amends_coordinator.engine.execution.quotas import OTHER_CODE, quota_name
from amends_coordinator.engine.execution.requests import call_request
from amends_coordinator.engine.memory.responses import Route
from amends_coordinator.ports.participants import FULL, service_of
from amends_coordinator.sizes import LARGE_BYTES

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from amends_coordinator.core.model.effects import Call
    from amends_coordinator.core.model.events import EventContext
    from amends_coordinator.core.model.ids import Instant, SagaId, StepName
    from amends_coordinator.core.model.saga import Intent, Saga
    from amends_coordinator.core.model.states import Direction
    from amends_coordinator.definitions.compiled import CompiledDefinition
    from amends_coordinator.engine.execution.context import DriverContext
    from amends_coordinator.engine.execution.quotas import QuotaReservation
    from amends_coordinator.engine.memory.pools import Share
    from amends_coordinator.ports.ledger.waiting import WaitReason
    from amends_coordinator.ports.participants import CallRequest

    CallKey = tuple[StepName, Direction]
    Answer = AttemptResult | None

_NOT_SENT = Outcome.NOT_SENT
_QUOTA_FULL = "participant {name} has reached its quota of sagas in memory; this saga is queued in the ledger"
_MEMORY_FULL = "this node's memory for sagas is full; this saga is queued in the ledger"
_RESPONSES_FULL = (
    "not sent: too many large responses from {method} are pending; consider raising AMENDS_MAX_RUNNING_BYTES"
)
_STOPPING = "this node is stopping; the saga's next owner makes the call"


class Admission:
    """The gate in front of one loaded saga's calls. A call that is not admitted ends as not sent."""

    __slots__ = (
        "_context", "_saga_id", "draining", "may_queue", "memory_reservations", "queued_us", "reservation", "share"
    )  # fmt: skip

    def __init__(self, saga_id: SagaId, context: DriverContext, reservation: QuotaReservation, share: Share) -> None:
        self._context = context
        self._saga_id = saga_id
        self.reservation = reservation
        self.share = share
        self.draining, self.may_queue = False, True
        self.queued_us: dict[CallKey, int] = {}
        """How long the retries of an adopted saga were overdue. See `quotas.queued_us`."""
        self.memory_reservations: dict[CallKey, Route] = {}
        """The route of each call that counts in `ResponseLimiter`."""

    async def reserve_memory(self, saga: Saga, intent: Intent, timeout_us: int) -> AttemptResult | None:
        """Wait for memory for a response, as long as for a slot. Return the result of a call that gets none."""
        self.release_memory(intent.key)
        route, key = Route(intent.participant, intent.method), idempotency_key(saga.id, *intent.key)
        if (left_us := max_queue_wait_us(saga, intent)) is not None:
            timeout_us = min(timeout_us, left_us)
        if not await self._context.responses.acquire(route, key, timeout_us / 1e6):
            message = _RESPONSES_FULL.format(method=intent.method)
            return AttemptResult(outcome=_NOT_SENT, message=message, reason=FULL)
        self.memory_reservations[intent.key] = route
        return None

    def release_memory(self, key: CallKey) -> None:
        """Release the memory that a call reserved for its response. Idempotent."""
        if (route := self.memory_reservations.pop(key, None)) is not None:
            self._context.responses.release(route)

    def withdraw(self, key: CallKey) -> None:
        """End a call as not sent if it still waits for memory or a slot."""
        self._context.responses.withdraw(name := idempotency_key(self._saga_id, *key))
        self._context.participants.withdraw(name)

    def drain(self, calls: Iterable[CallKey], *, is_urgent: bool) -> None:
        """Leave queued calls to the next owner, in a cluster at once. Cancelled later, they would count as unknown."""
        self.draining = True
        if is_urgent or self._context.ledger.shared:
            self.may_queue = False
            for key in calls:
                self.withdraw(key)

    def withdraw_held(self, saga: Saga, calls: Container[CallKey]) -> None:
        """End the calls that a new hold covers and that still wait for a slot."""
        for intent in saga.pending:
            if intent.key in calls and self._context.holds.covering(saga.plan.name, intent.participant):
                self.withdraw(intent.key)

    @property
    def must_yield(self) -> bool:
        """Whether the node is stopping, or other sagas wait for a slot or memory that this one holds."""
        return self.draining or self.reservation.blocks_others or self._context.memory.should_evict(self.share)

    def hold_queue(self, saga: Saga) -> WaitReason | None:
        """Return the queue of the hold that alone blocks the saga, if any."""
        return self._context.holds.queue_of(saga) if self._context.holds.active else None

    def waits_for(self, saga: Saga, names: tuple[str, ...], size_bytes: int) -> WaitReason | None:
        """Return the queue to store as `Write.waits_for`."""
        if saga.links is not None and owes_delivery(SagaView(saga)):
            return None
        if self._context.holds.active and (queue := self._context.holds.queue_of(saga)):
            return queue
        return self.reservation.waits_for(saga, names, size_bytes)

    async def attempt(
        self, saga: Saga, intent: Intent, effect: Call, now: Instant, definition: CompiledDefinition, denied: Answer
    ) -> tuple[AttemptResult, str, bool]:
        """Send an attempt unless something keeps it back. `denied` is its result if it got no memory.

        Return its result, the name of its quota, and whether it was held. The time of a held attempt is not charged.
        """
        context, reservation, router = self._context, self.reservation, self._context.router
        if saga.client is not None:
            definition = definition.for_saga(saga)
        versions = None if router is None else router.undoubted_versions(intent, definition)
        request, answer = call_request(saga, intent, effect, now, definition, context, versions), denied
        plan_name = saga.plan.name
        del saga  # a slow call must not keep this version in memory while others of a fan-out end
        if len(reservation.names) == 1:
            name = reservation.names[0]
        else:
            name = quota_name(request.participant, service_of(request.method), context.directory)
        if versions is None and router is not None:
            request, mismatch = router.route(request, intent.request, definition)
            answer = denied or mismatch
            if mismatch is not None and name.endswith(OTHER_CODE):  # it throttles only the quota of such calls
                reservation.record_answer(name, mismatch)
        if (context.holds.active or self.share.is_leaving) and (held := self._held(plan_name, request)):
            return held, name, True
        if answer is None and (self.draining or reservation.denied):
            answer = self._refusal(name)
        if answer is None:
            request = request if self.may_queue else replace(request, max_queue_wait_us=0)
            answer = await context.participants.call(request)
            reservation.record_answer(name, answer)
            response, limited = answer.response, self.memory_reservations
            if response is not None and (len(response) > LARGE_BYTES or (limited and intent.key in limited)):
                context.responses.record(request.method, len(response))
        if answer.outcome is _NOT_SENT and (held := self._held(plan_name, request)):  # a new hold may have withdrawn it
            return held, name, True
        return answer, name, False

    def _held(self, plan_name: str, request: CallRequest) -> Answer:
        """Return the result of an attempt that a hold or a lack of memory keeps back at no cost, or None."""
        answer = self._context.holds.answer(plan_name, request) if self._context.holds.active else None
        if answer is None and self.share.is_leaving:
            return AttemptResult(outcome=_NOT_SENT, message=_MEMORY_FULL)
        return answer

    def _refusal(self, name: str) -> Answer:
        """Return the result of an attempt that draining or a full quota keeps back, or None if it may be sent."""
        if self.draining and self._context.ledger.shared:
            return AttemptResult(outcome=_NOT_SENT, message=_STOPPING)
        if not self.reservation.admits(name):
            return AttemptResult(outcome=_NOT_SENT, message=_QUOTA_FULL.format(name=name))
        return None

    def with_queue_time(self, at: EventContext, key: CallKey, name: str, answer: AttemptResult) -> EventContext:
        """Add the time that an attempt spent in a quota's queue to the context of its end."""
        slot_denied = answer.outcome is _NOT_SENT and (answer.reason == FULL or name in self.reservation.denied)
        if not slot_denied and key not in self.queued_us:
            return at
        waited_us, silent_us = self.queued_us.pop(key, 0), self.reservation.silent_us(name)
        return replace(at, queued_us=waited_us, silent_us=silent_us, slot_denied=slot_denied and not at.interrupted)

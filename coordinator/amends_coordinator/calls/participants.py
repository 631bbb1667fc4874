"""Routes each attempt to a ready participant instance with free capacity."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from msgspec import structs

from amends._shared import headers
from amends_coordinator.calls.attempt import MIN_TIMEOUT_US, SUCCEEDED, send
from amends_coordinator.calls.call_stream import unary_call
from amends_coordinator.calls.capacity import Capacity, Line, WithdrawnError
from amends_coordinator.calls.channels import FRAMING_BYTES, Channels
from amends_coordinator.calls.routes import Routes
from amends_coordinator.calls.tls import Secrets
from amends_coordinator.core.budget import NO_ANSWER_CODES
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.ids import IdempotencyKey, Instant
from amends_coordinator.core.model.states import Direction, Outcome
from amends_coordinator.definitions.errors import listing
from amends_coordinator.ports.participants import FULL, service_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from amends._shared.tls.files import TlsMaterial, WatchedFiles
    from amends_coordinator.calls.capacity import Slot
    from amends_coordinator.calls.routes import Route
    from amends_coordinator.ports.clock import Clock
    from amends_coordinator.ports.ledger import InstanceRow
    from amends_coordinator.ports.participants import CallRequest, Directory, DirectTransport


class GrpcParticipants:
    """The participants port for unary gRPC methods.

    Args:
        directory: finds the instances that serve a method.
        clock: the source of time for deadlines.
        ledger_name: the scope of idempotency keys.
        payload_limit_bytes: the maximum request or response size.
        connect_gate_s: how long a call waits for a ready channel before it counts as not sent.
        secrets: certificates and tokens for static participants.
        capacity: limits concurrent calls. By default this node uses all of it.
        call_streams: whether calls to SDK participants may be batched on streams.
        on_exception: receives a call and its `AttemptResult.exception`, if it has one.
        direct: replaces the channel for the calls to each address. The channel still tells whether its server is up.
    """

    def __init__(  # noqa: PLR0913 - keyword-only dependencies
        self,
        *,
        directory: Directory,
        clock: Clock,
        ledger_name: str,
        payload_limit_bytes: int,
        connect_gate_s: float,
        secrets: Secrets | None = None,
        tls: WatchedFiles[TlsMaterial] | None = None,
        capacity: Capacity | None = None,
        call_streams: bool = True,
        on_exception: Callable[[CallRequest, str], None] | None = None,
        direct: Mapping[str, DirectTransport] | None = None,
    ) -> None:
        limit_bytes = payload_limit_bytes + FRAMING_BYTES
        self._direct = {address: partial(call, limit_bytes=limit_bytes) for address, call in (direct or {}).items()}
        self._call_streams, self._on_exception = call_streams, on_exception
        self._directory, self._routes = directory, Routes(directory)
        self._clock = clock
        self._ledger_name = ledger_name
        self._limit_bytes = payload_limit_bytes
        self._channels = Channels(
            payload_limit_bytes=payload_limit_bytes,
            connect_gate_s=connect_gate_s,
            secrets=secrets or Secrets(""),
            tls=tls,
        )
        self._capacity = capacity or Capacity()
        self._may_queue: set[IdempotencyKey] = set()  # the calls under way that were not withdrawn

    async def call(self, request: CallRequest) -> AttemptResult:
        """See `ports.participants.Participants.call`."""
        if not request.participant:
            return self._no_participant(service_of(request.method))
        if not (routes := self._routes.of(request)):
            return _not_served(request)
        self._may_queue.add(request.key)
        try:
            slot = None if request.participant in self._capacity.queues else self._take_slot(routes, request.method)
            if slot is None and (failure := await self._connect(request, routes)) is not None:
                return failure
            now = self._clock.now()
            if slot is not None and not (answer := await self._send(request, slot, now)).full_limit:
                return answer
            return await self._call_in_turn(request, [route.instance for route in routes], now)
        except _ServiceRemovedError:
            return _not_served(request)
        except WithdrawnError:
            return _not_sent(
                "a rollback, a hold or a node shutdown began while the call waited for a slot", reason=FULL
            )
        finally:
            self._may_queue.discard(request.key)

    async def _connect(self, request: CallRequest, routes: Sequence[Route]) -> AttemptResult | None:
        """Wait until any instance is connected. Return the call's result if none is."""
        instances = [route.instance for route in routes]
        if (self._channels.ready_now(instances) or await self._channels.ready(instances)) is None:
            return await self._not_reached(request, instances)
        return None

    async def _call_in_turn(
        self, request: CallRequest, instances: Sequence[InstanceRow], began_time: Instant
    ) -> AttemptResult:
        """Queue the attempt, and send it when it has a slot. It queues again if the instance turns it away."""
        while True:
            slot = await self._wait_for_slot(request, self._clock.now() - began_time)
            queued_us = max(0, self._clock.now() - began_time)
            if slot is not None:
                answer = await self._send(_postponed(request, queued_us), slot, self._clock.now())
                if not answer.full_limit:
                    return replace(answer, queued_us=queued_us)
            if slot is None or not request.queue_time_left_us(queued_us, self._clock.now()):
                break
        if self._channels.ready_now(instances) is None:
            return await self._not_reached(request, instances)
        return replace(self._full(request, instances), queued_us=queued_us)

    def _full(self, request: CallRequest, instances: Sequence[InstanceRow]) -> AttemptResult:
        """Name the limit for which a call has waited in vain."""
        text = f"participant {request.participant} is full: no slot became free in time"
        for instance in instances:
            connection = self._channels.ready_to(instance)
            if connection and (reply := connection.backpressure.last_reply(request.method)) is not None:
                answer = _not_sent(f"{text} ({reply.message})", reason=FULL)
                return replace(answer, retry_delay_us=reply.retry_delay_us)
        capacity = sum(instance.capacity for instance in instances)
        return _not_sent(f"{text} (capacity {capacity}); start more instances or raise the capacity", reason=FULL)

    async def _send(self, request: CallRequest, slot: Slot, now: Instant) -> AttemptResult:
        """Send the attempt and release its slot."""
        route, connection = slot
        reply_count = connection.reply_count
        try:
            timeout_us = min(request.timeout_us, request.deadline_time - now)
            if timeout_us < MIN_TIMEOUT_US:
                return _not_sent("the deadline passed before the call could be sent")
            if route.instance.address in self._direct:
                transport = self._direct[route.instance.address]
            elif route.may_stream and request.attempt == 1 and self._call_streams:  # a retry needs balancing
                transport = partial(connection.streams.call, route.instance.instance_id)
            else:
                transport = partial(unary_call, connection.channel)
            answer = await send(
                transport,
                request,
                timeout_s=timeout_us / 1e6,
                ledger_name=self._ledger_name,
                limit_bytes=self._limit_bytes,
                secret=connection.metadata,
                instances=route.receivers,
            )
            if answer.full_limit:
                round_trip_s = (self._clock.now() - now) / 1e6
                pause_s = connection.backpressure.turned_away(request.method, answer, round_trip_s)
                connection.ramp.turned_away(round_trip_s)
                self._capacity.probe_later(request.participant, pause_s)
        finally:
            connection.backpressure.in_flight[request.method] -= 1
            self._capacity.release(route.instance)
        if answer.status_code not in NO_ANSWER_CODES:
            connection.reply_count += 1
        if answer.outcome is SUCCEEDED:
            return replace(answer, row_withheld=False) if answer.row_withheld and route.checks_rows else answer
        if answer.exception and self._on_exception is not None:
            self._on_exception(request, answer.exception)
        others_answered = answer.status_code == "DEADLINE_EXCEEDED" and connection.reply_count > reply_count
        return replace(answer, instances=route.receivers, others_answered=others_answered)

    def withdraw(self, key: IdempotencyKey) -> None:
        """See `ports.participants.Participants.withdraw`."""
        self._may_queue.discard(key)
        self._capacity.withdraw(key)

    def loads(self) -> list[tuple[str, int, int]]:
        """Return (participant, calls in flight, calls queued) for each participant. Thread-safe."""
        return self._capacity.loads()

    async def close(self) -> None:
        """Close all channels."""
        await self._channels.close()

    def _no_participant(self, service: str) -> AttemptResult:
        """Explain why the intent names no participant.

        One that registered since is used by the next attempt, because the choice must be in the ledger first.
        """
        names = self._directory.serving(service)
        if len(names) > 1:
            return _not_sent(
                f"{len(names)} participants serve {service}: {listing(names)}; name one in the step (`participant`, or"
                " `participant_input`)"
            )
        return _not_sent(f"no participant announces {service}; start one (see `amends participant list`)")

    async def _not_reached(self, request: CallRequest, instances: Sequence[InstanceRow]) -> AttemptResult:
        if error := self._channels.secret_error(instances):
            return _not_sent(error)
        where = ", ".join(instance.address for instance in instances)
        cause = await self._channels.tls_error(instances) or "is the process running?"
        return _not_sent(f"no connection to {where} for {service_of(request.method)}; {cause}")

    def _take_slot(self, routes: Sequence[Route], method: str) -> Slot | None:
        """Take a slot at the first ready instance with free capacity, if any."""
        for route in routes:
            if (
                self._capacity.has_room(route.instance)
                and (connection := self._channels.ready_to(route.instance))
                and connection.backpressure.has_room(method)
                and self._capacity.acquire(route.instance, connection.ramp)
            ):
                connection.backpressure.in_flight[method] += 1
                return route, connection
        return None

    async def _wait_for_slot(self, request: CallRequest, queued_us: int) -> Slot | None:
        """Queue for a slot. Return None on timeout.

        Raises:
            _ServiceRemovedError: the participant stopped serving the service. The call must not block the queue.
            WithdrawnError: the call was withdrawn.
        """
        if request.key not in self._may_queue:
            raise WithdrawnError

        def find() -> Slot | None:
            if not (routes := self._routes.of(request)):
                raise _ServiceRemovedError
            return self._take_slot(routes, request.method)

        return await self._capacity.wait(
            request.participant,
            find,
            key=request.key,
            line=Line(request.direction is Direction.ACTION, request.method, request.code_versions),
            timeout_s=request.queue_time_left_us(queued_us, self._clock.now()) / 1e6,
            since=request.step_time,
        )


class _ServiceRemovedError(Exception):
    """A participant stopped serving a service while a call waited for a slot at it."""


def _not_sent(message: str, *, reason: str = "") -> AttemptResult:
    return AttemptResult(outcome=Outcome.NOT_SENT, message=message, reason=reason)


def _not_served(request: CallRequest) -> AttemptResult:
    problem = f"participant {request.participant} doesn't serve {service_of(request.method)}"
    return _not_sent(f"{problem}; start it (see `amends participant list`)")


def _postponed(request: CallRequest, queued_us: int) -> CallRequest:
    """Add a call's time in the queue to the ages of its keys, and to its deadline up to the saga's."""
    deadline = Instant(request.deadline_time + queued_us)
    deadline = min(deadline, request.saga_deadline_time or deadline)
    metadata = tuple(
        (name, str(int(value) + queued_us // 1_000) if name in (headers.KEY_AGE, headers.ACTION_KEY_AGE) else value)
        for name, value in request.metadata
    )
    return structs.replace(request, deadline_time=deadline, metadata=metadata)

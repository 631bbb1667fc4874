"""Routes each attempt to a ready participant instance with free capacity."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING
from zlib import crc32

from amends_coordinator.calls.attempt import MIN_TIMEOUT_US, send
from amends_coordinator.calls.capacity import Capacity, Slot, WithdrawnError
from amends_coordinator.calls.channels import Channels
from amends_coordinator.calls.tls import Secrets
from amends_coordinator.core.model.answer import CHECKED_SUFFIX, AttemptResult
from amends_coordinator.core.model.ids import IdempotencyKey, Instant
from amends_coordinator.core.model.states import Direction, Outcome
from amends_coordinator.definitions.errors import listing
from amends_coordinator.ports.participants import FULL, capable_instances

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from amends._shared.tls.files import TlsMaterial, WatchedFiles
    from amends_coordinator.ports.clock import Clock
    from amends_coordinator.ports.ledger import InstanceRow
    from amends_coordinator.ports.participants import CallRequest, Directory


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
    ) -> None:
        self._call_streams, self._on_exception = call_streams, on_exception
        self._directory = directory
        self._clock = clock
        self._ledger_name = ledger_name
        self._limit_bytes = payload_limit_bytes
        self._channels = Channels(
            payload_limit_bytes=payload_limit_bytes,
            connect_gate_s=connect_gate_s,
            secrets=secrets or Secrets(""),
            tls=tls,
        )
        self._round_robin: Counter[tuple[str, str]] = Counter()
        self._capacity = capacity or Capacity()

    async def call(self, request: CallRequest) -> AttemptResult:
        """See `ports.participants.Participants.call`."""
        service = request.method.partition("/")[0]
        if not request.participant:
            return self._no_participant(service)
        instances = self._instances(service, request)
        if not instances:
            return _not_served(service, request.participant)
        latest_time = request.deadline_time
        slot = None if self._capacity.has_queue(instances[0].participant) else self._take_slot(instances)
        if slot is None:
            if (self._channels.ready_now(instances) or await self._channels.ready(instances)) is None:
                return await self._not_reached(service, instances)
            queued_time = self._clock.now()
            try:
                slot = await self._wait_for_slot(request, service, instances[0].participant)
            except _ServiceRemovedError:
                return _not_served(service, request.participant)
            except WithdrawnError:
                return _not_sent(
                    "a rollback, a hold or a node shutdown began while the call waited for a slot", reason=FULL
                )
            if slot is None:
                reached = self._channels.ready_now(instances) is not None
                return _full(instances) if reached else await self._not_reached(service, instances)
            latest_time = _extended_deadline(request, max(0, self._clock.now() - queued_time))
        slot.connection.call_count += 1
        try:
            timeout_us = min(request.timeout_us, latest_time - self._clock.now())
            if timeout_us < MIN_TIMEOUT_US:
                return _not_sent("the deadline passed before the call could be sent")
            may_stream = self._call_streams and _may_stream(request, slot.instance, instances)
            receivers = self._receivers(service, slot.instance)
            answer = await send(
                slot.connection.channel,
                request,
                timeout_s=timeout_us / 1e6,
                ledger_name=self._ledger_name,
                limit_bytes=self._limit_bytes,
                secret=slot.connection.metadata,
                streams=slot.connection.streams(self._limit_bytes) if may_stream else None,
                instance_id=slot.instance.instance_id,
                instances=_short_ids(receivers),
            )
        finally:
            slot.connection.call_count -= 1
            self._capacity.release(slot.instance)
        if answer.exception and self._on_exception is not None:
            self._on_exception(request, answer.exception)
        return _received_by(receivers, answer)

    def withdraw(self, key: IdempotencyKey) -> None:
        """See `ports.participants.Participants.withdraw`."""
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

    def _instances(self, service: str, request: CallRequest) -> Sequence[InstanceRow]:
        """Return the instances that can serve the call, in round-robin order or with those of the action first."""
        participant = request.participant
        found = self._directory.instances(service=service, participant=participant)
        found = capable_instances(found, request.code_versions)
        if len(found) < 2:
            return found
        if request.attempt == 1 and (preferred := request.barrier.row_instances):
            return sorted(found, key=lambda each: _short_id(each) not in preferred)
        turn = self._round_robin[service, participant] % len(found)
        self._round_robin[service, participant] += 1
        return (*found[turn:], *found[:turn])

    def _receivers(self, service: str, instance: InstanceRow) -> Sequence[InstanceRow]:
        """Return the processes at an instance's address: its replicas behind a load balancer, or its successor."""
        if instance.connection is not None:
            return ()
        live = self._directory.instances(service=service, participant=instance.participant)
        return [each for each in live if each.address == instance.address] or [instance]

    async def _not_reached(self, service: str, instances: Sequence[InstanceRow]) -> AttemptResult:
        if error := self._channels.secret_error(instances):
            return _not_sent(error)
        where = ", ".join(instance.address for instance in instances)
        cause = await self._channels.tls_error(instances) or "is the process running?"
        return _not_sent(f"no connection to {where} for {service}; {cause}")

    def _take_slot(self, instances: Sequence[InstanceRow]) -> Slot | None:
        """Take a slot at the first ready instance with free capacity, if any."""
        for instance in instances:
            if self._capacity.has_room(instance):
                connection = self._channels.ready_to(instance)
                if connection is not None:
                    self._capacity.acquire(instance)
                    return Slot(instance, connection)
        return None

    async def _wait_for_slot(self, request: CallRequest, service: str, participant: str) -> Slot | None:
        """Queue for a slot for at most one attempt's timeout. Return None on timeout.

        Raises:
            _ServiceRemovedError: the participant stopped serving the service. The call must not block the queue.
            WithdrawnError: the call was withdrawn.
        """
        bound_us = (
            request.timeout_us
            if request.max_queue_wait_us is None
            else min(request.timeout_us, request.max_queue_wait_us)
        )
        if request.saga_deadline_time is not None:
            bound_us = min(bound_us, request.saga_deadline_time - self._clock.now())

        def find() -> Slot | None:
            instances = self._instances(service, request)
            if not instances:
                raise _ServiceRemovedError
            return self._take_slot(instances)

        return await self._capacity.wait(
            participant,
            find,
            key=request.key,
            urgent=request.direction is not Direction.ACTION,
            timeout_s=max(0.0, bound_us / 1e6),
        )


class _ServiceRemovedError(Exception):
    """A participant stopped serving a service while a call waited for a slot at it."""


def _short_id(instance: InstanceRow) -> str:
    """Return a short hash of an instance id, which has up to 128 characters. The ledger stores it with actions."""
    return f"{crc32(instance.instance_id.encode()):08x}"


def _short_ids(instances: Sequence[InstanceRow]) -> tuple[str, ...]:
    return tuple(map(_short_id, instances))


def _received_by(receivers: Sequence[InstanceRow], answer: AttemptResult) -> AttemptResult:
    """Add what the registry knows about the instances that may have received a call."""
    if answer.row_withheld and all(each.instance_id.endswith(CHECKED_SUFFIX) for each in receivers):
        return replace(answer, row_withheld=False)
    return replace(answer, instances=_short_ids(receivers)) if answer.outcome is not Outcome.SUCCEEDED else answer


def _may_stream(request: CallRequest, instance: InstanceRow, instances: Sequence[InstanceRow]) -> bool:
    """Whether a call may use a stream, which stays with one replica. Retries and shared addresses need balancing."""
    if instance.connection is not None or request.attempt > 1:
        return False
    return len(instances) == 1 or sum(each.address == instance.address for each in instances) < 2


def _not_sent(message: str, *, reason: str = "") -> AttemptResult:
    return AttemptResult(outcome=Outcome.NOT_SENT, message=message, reason=reason)


def _not_served(service: str, participant: str) -> AttemptResult:
    return _not_sent(f"participant {participant} doesn't serve {service}; start it (see `amends participant list`)")


def _full(instances: Sequence[InstanceRow]) -> AttemptResult:
    capacity = sum(instance.capacity for instance in instances)
    name = instances[0].participant
    return _not_sent(
        f"participant {name} is full: no slot became free in time (capacity {capacity}); "
        "start more instances or raise the capacity",
        reason=FULL,
    )


def _extended_deadline(request: CallRequest, waited_us: int) -> Instant:
    """Extend a call's deadline by its time in the queue, up to the saga's deadline."""
    deadline = Instant(request.deadline_time + waited_us)
    return deadline if request.saga_deadline_time is None else min(deadline, request.saga_deadline_time)

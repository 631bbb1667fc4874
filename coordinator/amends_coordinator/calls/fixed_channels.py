"""The participants port for rehearsals: one given channel per participant, always ready."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from amends_coordinator.calls.attempt import MIN_TIMEOUT_US, send, timed_out
from amends_coordinator.calls.backpressure import pause_after
from amends_coordinator.calls.call_stream import unary_call
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.ports.participants import FULL

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    import grpc.aio

    from amends_coordinator.core.model.ids import IdempotencyKey
    from amends_coordinator.ports.clock import Clock
    from amends_coordinator.ports.participants import CallRequest


class FixedChannels:
    """Calls participants over a fixed set of channels.

    Args:
        channels: channels by participant name.
        clock: the source of time for deadlines.
        ledger_name: the scope of idempotency keys.
        limit_bytes: the maximum response size.
        around: wraps every call. It receives the request and a function that sends it, and returns the answer.
    """

    def __init__(
        self,
        channels: Mapping[str, grpc.aio.Channel],
        *,
        clock: Clock,
        ledger_name: str,
        limit_bytes: int,
        around: Callable[[CallRequest, Callable[[], Awaitable[AttemptResult]]], Awaitable[AttemptResult]],
    ) -> None:
        self._channels = channels
        self._clock = clock
        self._ledger_name = ledger_name
        self._limit_bytes = limit_bytes
        self._around = around
        self._may_wait: dict[IdempotencyKey, asyncio.Timeout] = {}

    async def call(self, request: CallRequest) -> AttemptResult:
        """See `ports.participants.Participants.call`."""
        timeout_us = min(request.timeout_us, request.deadline_time - self._clock.now())
        if timeout_us < MIN_TIMEOUT_US:
            return AttemptResult(outcome=Outcome.NOT_SENT, message="the deadline passed before the call could be sent")
        deadline = self._may_wait[request.key] = asyncio.timeout(timeout_us / 1e6)
        try:
            async with deadline:
                return await self._around(request, lambda: self._send_in_turn(request, deadline))
        except TimeoutError:
            if not deadline.expired():
                raise
            return timed_out(timeout_us / 1e6)
        finally:
            self.withdraw(request.key)

    def withdraw(self, key: IdempotencyKey) -> None:
        """See `ports.participants.Participants.withdraw`."""
        self._may_wait.pop(key, None)

    async def _send_in_turn(self, request: CallRequest, deadline: asyncio.Timeout) -> AttemptResult:
        """Repeat a call that a limit turns away. As in a real coordinator, the wait is part of one attempt."""
        began_time, queued_us = self._clock.now(), 0

        def may_wait() -> bool:
            is_open = self._may_wait.get(request.key) is deadline and not deadline.expired()
            return is_open and request.queue_time_left_us(queued_us, self._clock.now()) > 0

        while (answer := await self._send(request)).full_limit:
            if may_wait():
                pause_s = pause_after(answer)
                deadline.reschedule(asyncio.get_running_loop().time() + pause_s + request.timeout_us / 1e6)
                await asyncio.sleep(pause_s)
            queued_us = self._clock.now() - began_time
            if not may_wait():
                return replace(answer, status_code="", reason=FULL, queued_us=queued_us)
        return replace(answer, queued_us=queued_us) if queued_us else answer

    async def _send(self, request: CallRequest) -> AttemptResult:
        """Send with the full timeout: gRPC counts it from arrival, so a delayed request loses none of it."""
        channel = self._channels.get(request.participant)
        if channel is None:
            return AttemptResult(outcome=Outcome.NOT_SENT, message=self._no_participant(request))
        return await send(
            partial(unary_call, channel),
            request,
            timeout_s=request.timeout_us / 1e6,
            ledger_name=self._ledger_name,
            limit_bytes=self._limit_bytes,
            instances=(request.participant,),  # each participant has one
        )

    def _no_participant(self, request: CallRequest) -> str:
        service = request.method.partition("/")[0]
        known = f"this rehearsal has {', '.join(self._channels) or 'none'}"
        if request.participant:
            return f"there is no participant {request.participant}; {known}"
        return f"no participant serves {service}, or several do and the step names none; {known}"

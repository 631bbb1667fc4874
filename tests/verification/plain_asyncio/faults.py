"""Injects the faults of a program's steps, and records each attempt."""

import asyncio

import grpc

from amends import Rejected, TryLater, WiringFault, current_step
from amends.testing import Answer, NoFault, Outcome
from tests.verification.plain_asyncio.observed import Attempt
from tests.verification.plain_asyncio.oracle import now_s

GRPC_ERRORS = {
    "refused_connection": "failed to connect to all addresses; last error: UNKNOWN: Connection refused",
    "broken_connection": "Socket closed",
}
"""What gRPC tells a step that calls a provider."""


class ProviderError(Exception):
    """A provider's client library raises this for every gRPC error. The steps list it in `rejects=`."""


class ProgramFaults(NoFault):
    """`call` injects the faults of the network. A handler calls `raise_in_handler` for those of its service."""

    def __init__(self, program, observed):
        self._faults_by_step = {node.name: node.faults for node in program.nodes}
        self._observed = observed
        self._end_times_s = {}
        self._fault_by_key = {}

    async def call(self, site, send):
        attempt = Attempt(site.saga_id, site.step, str(site.direction), self._next_fault(site), now_s())
        self._observed.attempts.append(attempt)
        self._fault_by_key[site.key] = attempt.fault

        try:
            answer = await deliver(attempt.fault, send)
        finally:
            attempt.end_s = now_s()
        attempt.status_code = answer.status_code
        return answer

    async def write(self, site, commit):
        if site.state == "COMPENSATING":
            self._observed.rollback_times_s.setdefault(site.saga_id, now_s())
        return await commit()

    def raise_in_handler(self):
        match kind := self._fault_by_key[current_step().key]:
            case "busy":
                raise TryLater("not ready")
            case "stale":
                raise Rejected("this replica lags", code=grpc.StatusCode.NOT_FOUND)
            case "miswired":
                raise WiringFault("wrong API key")
            case "exception":
                raise RuntimeError("a bug")
            case "refused_connection" | "broken_connection":
                no_metadata = grpc.aio.Metadata()
                cause = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, no_metadata, no_metadata, GRPC_ERRORS[kind])
                raise ProviderError from cause

    def _next_fault(self, site):
        """Return the kind of the call's first fault that has not begun or not ended."""
        faults = [fault for fault in self._faults_by_step.get(site.step, ()) if fault.direction == site.direction]
        for number, fault in enumerate(faults):
            key = (site.step, site.direction, number)  # A fault ends for all sagas of a crowd at once.
            if key not in self._end_times_s:
                self._end_times_s[key] = now_s() + fault.seconds
                return fault.kind
            if now_s() < self._end_times_s[key]:
                return fault.kind
        return None


async def deliver(fault_kind, send):
    lost = Answer(outcome=Outcome.UNKNOWN, status_code="UNAVAILABLE", message="the connection broke")
    match fault_kind:
        case "down":
            return Answer(outcome=Outcome.NOT_SENT, message="the participant is down")
        case "lost_request":
            return lost
        case "lost_reply":
            await send()
            return lost
        case "hang":
            return await asyncio.Future()  # The attempt's timeout cancels it.
    return await send()

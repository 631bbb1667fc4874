"""A client-driven saga's requests outlast the takeover of a dead node."""

import asyncio
from datetime import timedelta

import grpc
import pytest

from amends._client.rpc.transport import Timeouts, Transport
from amends.errors import CoordinatorUnavailableError
from amends.testing import Rehearsal, run

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]


def test_lost_connection_does_not_shorten_the_wait_for_a_busy_saga(monkeypatch):
    """S12: the saga is busy for longer than `unavailable_timeout`, and then one attempt loses its connection."""
    call_once = Transport.call_once
    reasons = ["SAGA_BUSY"] * 12 + ["NO_ANSWER"]

    async def failing(transport, rpc, request, **options):
        if rpc is not transport.sagas.CommitSaga or not reasons:
            return await call_once(transport, rpc, request, **options)
        await asyncio.sleep(1)
        raise CoordinatorUnavailableError("planted", reason=reasons.pop(0), status_code=grpc.StatusCode.UNAVAILABLE)

    async def main():
        async with Rehearsal({}) as rehearsal:
            rehearsal.client._connection().timeouts = Timeouts(call_s=10, unavailable_s=10, watch_unavailable_s=10)
            async with rehearsal.client.open("s", idle_timeout=timedelta(seconds=8)) as saga:
                pass
            return type(saga.outcome).__name__

    monkeypatch.setattr(Transport, "call_once", failing)
    assert run(main) == "Committed"
    assert reasons == []

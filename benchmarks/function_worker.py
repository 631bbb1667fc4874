"""The order as a saga function, and its worker: `python -m benchmarks.function_worker COORDINATOR`."""

from __future__ import annotations

import asyncio
import sys
from datetime import timedelta

from amends import Committed, ParticipantServer, RunningSaga, SagaClient, Service
from benchmarks.load import CALL_TIMEOUT, Do
from benchmarks.measuring import OneOrder
from benchmarks.participant import NAMES, Behaviour
from scenario.v1.scenario_pb2 import ScenarioInput, ScenarioOutput

orders = Service("bench.Orders")


@orders.saga(timeout=timedelta(hours=12))
async def order(saga: RunningSaga, request: ScenarioInput) -> ScenarioOutput:
    for name in NAMES:
        call = Do(name=request.note, amount=request.amount)
        response = await saga.call(name, call, participant=name, timeout=CALL_TIMEOUT)
    return ScenarioOutput(effect_id=response.effect_id)


def function(client: SagaClient) -> OneOrder:
    """Run orders as saga functions. The client's coordinator needs `Testbed.add_worker`."""

    async def one() -> None:
        outcome = await client.run(order, ScenarioInput(amount=Behaviour.SUCCEED, note="order"))
        assert isinstance(outcome, Committed), f"unexpected outcome: {outcome}"

    return one


async def serve(coordinator: str) -> None:
    """Serve until SIGTERM."""
    server = ParticipantServer("orders", coordinator=coordinator)
    server.add(orders)
    await server.start()
    await server.announced()
    print(f"listening on 127.0.0.1:{server.port}", flush=True)
    await server.serve()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))

"""A worker of `tests.support.restores` from before its step had a heartbeat. It takes the arguments of that `host`."""

import asyncio
import sys
from datetime import timedelta

from amends import ParticipantServer, Service, current_step
from tests.support.restores.instance import Instance, Order

hosting = Service("restores.Hosting", barrier=False)


@hosting.step
def create(order: Order) -> None:
    Instance(order).create()


@create.compensate
def delete(order: Order) -> None:
    Instance(order).delete()


@hosting.step(timeout=timedelta(hours=1), compensation=False)
def restore(order: Order) -> None:
    attempt = current_step().attempt
    instance = Instance(order)

    with instance.restoring(attempt):
        for chunk in range(order.chunk_count):
            instance.copy(chunk, attempt)


async def serve(_role, coordinators):
    server = ParticipantServer("hosting", coordinator=coordinators)
    server.add(hosting)
    await server.start()
    await server.announced()
    print(f"listening on {server.address}", flush=True)  # noqa: T201 - the parent waits for this line
    await server.serve()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))

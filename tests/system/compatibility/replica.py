"""A participant behind a proxy: `python -m tests.system.compatibility.replica COORDINATOR PORT ADVERTISE`."""

import asyncio
import os
import sys
from dataclasses import dataclass

from amends import ParticipantServer, Service


@dataclass
class Nap:
    seconds: float = 0.0


@dataclass
class Woke:
    pid: int = 0


service = Service("replica.Sleeper", barrier=False)


@service.step
async def nap(request: Nap) -> Woke:
    await asyncio.sleep(request.seconds)
    return Woke(os.getpid())


async def main(coordinator, port, advertise):
    server = ParticipantServer("sleeper", coordinator=coordinator, port=int(port), advertise=advertise)
    server.add(service)
    async with server:
        print("serving", flush=True)  # noqa: T201 - the test waits for it
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

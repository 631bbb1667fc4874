"""Serves the application until SIGTERM. The arguments are `worker COORDINATORS`, or `embedded LEDGER_URL`."""
# ruff: noqa: T201 - the parent waits for the line that this prints

import asyncio
import logging
import signal
import sys

from amends import ParticipantServer, embedded
from tests.support.restores.application import hosting


async def serve_worker(coordinators):
    server = ParticipantServer("hosting", coordinator=coordinators)
    server.add(hosting)
    await server.start()
    await server.announced()
    print(f"listening on {server.address}", flush=True)
    await server.serve()


async def serve_embedded(url):
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with embedded(url, services=[hosting], name="hosting"):
        print("listening on no port:0", flush=True)
        await stopping.wait()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    role, target = sys.argv[1:]
    asyncio.run({"worker": serve_worker, "embedded": serve_embedded}[role](target))

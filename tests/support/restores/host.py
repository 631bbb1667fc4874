"""Serves the application until SIGTERM.

The arguments are `worker COORDINATORS`, `embedded LEDGER_URL`, or `uvicorn LEDGER_URL` for an embedded node in a web
application. With `OWN_PROCESS_GROUP` set, the process leads a group, as under systemd.
"""
# ruff: noqa: T201 - the parent waits for the line that this prints

import asyncio
import logging
import os
import signal
import sys
from contextlib import asynccontextmanager

import uvicorn
from starlette.applications import Starlette

from amends import ParticipantServer, embedded
from tests.support.restores.application import hosting
from tests.support.restores.half_done import imports


async def serve_worker(coordinators):
    server = ParticipantServer("hosting", coordinator=coordinators)
    server.add(hosting)
    server.add(imports)
    await server.start()
    serving = asyncio.create_task(server.serve())
    await asyncio.sleep(0)  # `serve` installs its signal handlers, which a test may need once it has read the address.
    await server.announced()
    print(f"listening on {server.address}", flush=True)
    await serving


@asynccontextmanager
async def embedded_node(url):
    async with embedded(url, services=[hosting, imports], name="hosting"):
        print("listening on no port:0", flush=True)
        yield


async def serve_embedded(url):
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with embedded_node(url):
        await stopping.wait()


async def serve_uvicorn(url):
    application = Starlette(lifespan=lambda _: embedded_node(url))
    await uvicorn.Server(uvicorn.Config(application, host="127.0.0.1", port=0)).serve()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    if os.environ.get("OWN_PROCESS_GROUP"):
        os.setpgid(0, 0)
    role, target = sys.argv[1:]
    asyncio.run({"worker": serve_worker, "embedded": serve_embedded, "uvicorn": serve_uvicorn}[role](target))

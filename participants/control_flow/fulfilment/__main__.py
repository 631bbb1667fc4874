"""Serves the services until SIGTERM: `python -m control_flow.fulfilment COORDINATOR DATABASE`."""

import asyncio
import sys
from pathlib import Path

from amends import ParticipantServer
from control_flow.fulfilment.database import open_database
from control_flow.fulfilment.services import SERVICES


async def serve(coordinator: str) -> None:
    server = ParticipantServer("fulfilment", coordinator=coordinator)
    for service in SERVICES:
        server.add(service)
    await server.serve()


if __name__ == "__main__":
    with open_database(Path(sys.argv[2])):
        asyncio.run(serve(sys.argv[1]))

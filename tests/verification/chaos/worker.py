"""Serves the generated saga functions, restores, parcels and trips. The processes share a name and their data."""

import asyncio
import sys
import time
from pathlib import Path

from amends import ParticipantServer
from tests.support.generated.functions.service import Application
from tests.support.generated.participants import Database
from tests.support.generated.retries.service import Agency
from tests.support.restores.application import hosting
from tests.verification.chaos.participant import Network
from tests.verification.chaos.webhooks import carrier

WORKER = "worker"


def open_application(data):
    return Application(Database(WORKER, time.time, data / f"{WORKER}.db"))


def open_agency(data):
    return Agency(Database("agency", time.time, data / "agency.db"))


async def serve(coordinators, port, data):
    application = open_application(Path(data))
    server = ParticipantServer(WORKER, coordinator=coordinators, port=int(port), interceptors=[Network(Path(data))])
    for service in (*application.steps, application.worker, hosting, carrier, open_agency(Path(data)).service):
        server.add(service)
    await server.start()
    print(f"listening on {server.address}", flush=True)  # noqa: T201 - the parent waits for this line
    await server.serve()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))

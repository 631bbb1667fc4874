"""Runs the agent shop's services and a coordinator for a demo."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, NoReturn

from agent_shop.database import open_database
from agent_shop.services import SERVICES
from amends import AmendsError, ParticipantServer, SagaClient
from amends.v1.saga_pb2 import Saga
from tools.demos.errors import DemoFailedError
from tools.demos.shop.stage import Stage, fresh_stage

TIMEOUT_S = 120


@asynccontextmanager
async def serving() -> AsyncGenerator[tuple[Stage, SagaClient]]:
    """Start a coordinator process, and serve the agent shop in this one."""
    os.environ.pop("LEDGER_URL", None)  # These demos always use a new SQLite ledger.
    async with fresh_stage() as stage:
        await stage.start_coordinator()
        server = ParticipantServer("agent_shop", coordinator=stage.address)
        for service in SERVICES:
            server.add(service)
        with open_database(stage.data / "agent_shop.db"):
            async with server, SagaClient(stage.address) as client:
                yield stage, client


async def ended_sagas(stage: Stage, client: SagaClient) -> list[Saga]:
    """Wait until every saga has an outcome, and return them, oldest first."""

    async def ended() -> list[Saga] | None:
        sagas = [saga async for saga in client.list()]
        busy = any(saga.state in (Saga.STATE_RUNNING, Saga.STATE_COMPENSATING) for saga in sagas)
        return None if busy else sagas[::-1]

    return await stage.wait_until(ended, what="the rollback", timeout_s=TIMEOUT_S)


def run_demo(name: str, main: Callable[[], Coroutine[Any, Any, int]]) -> NoReturn:
    """Exit with the demo's result."""
    for number in (signal.SIGTERM, signal.SIGHUP):  # Stop the child processes as on Ctrl-C.
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(asyncio.run(main()))
    except (DemoFailedError, AmendsError, KeyboardInterrupt) as error:
        sys.exit(f"{name}: failed: {str(error) or 'interrupted'}")

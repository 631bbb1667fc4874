"""`make agent-demo`: runs four agent orders, kills the last one, and audits the services' database."""

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import Sequence

from sqlalchemy import event, func, select
from sqlalchemy.orm import Session

from amends import AmendsError, ParticipantServer, SagaClient
from amends.v1.saga_pb2 import Saga
from shop.demo.errors import DemoFailedError
from shop.demo.processes import start_child
from shop.demo.stage import Stage, fresh_stage
from storefront.database import Entry, balances, open_database, sessions
from storefront.services import SERVICES

TIMEOUT_S = 120
UNDONE = (Saga.STATE_COMPENSATED, {"teapot": 0, "cents": 0})  # A zero shows that the step ran and was undone.
EXPECTED = {
    "success": (Saga.STATE_COMMITTED, {"teapot": 2, "cents": 5_000, "parcels": 1, "emails": 1}),
    "shipping-failure": UNDONE,
    "soft-abort": UNDONE,
    "sigkill": UNDONE,
}


async def run_agents(stage: Stage) -> None:
    """Run the orders. Once the last charge commits, withhold its response and kill the agents and the coordinator."""
    charged, killed = threading.Event(), threading.Event()

    def withhold_last_charge(_: Session) -> None:
        with sessions() as session:
            count = session.scalar(select(func.count()).where(Entry.account == "cents", Entry.amount > 0))
        if count == len(EXPECTED):
            charged.set()
            killed.wait()

    async def is_charged() -> bool | None:
        agents.check()
        return charged.is_set() or None

    event.listen(sessions, "after_commit", withhold_last_charge)
    environment = {**os.environ, "PYTHONWARNINGS": "ignore::UserWarning"}  # ADK announces its experimental features.
    log = stage.data / "agents.log"
    agents = start_child("agents", ["storefront.scripted", stage.address], log=log, environment=environment)
    try:
        await stage.wait_until(is_charged, what="the last charge", timeout_s=TIMEOUT_S)
        stage.kill_coordinator()
    finally:
        agents.kill()
        killed.set()
    print(f"{agents.output()}  SIGKILL to the agents and the coordinator: the charge is committed but not recorded")
    print("  restarting only the coordinator\n", flush=True)
    await stage.start_coordinator()


def audit(sagas: Sequence[Saga]) -> int:
    """Print each saga beside the services' own data, and return the number of inconsistent runs."""
    inconsistent = abs(len(EXPECTED) - len(sagas))
    for saga in sagas:
        order, found = saga.labels["adk.session"], balances(saga.saga_id)
        wrong = (saga.state, found) != EXPECTED[order]
        inconsistent += wrong
        state = Saga.State.Name(saga.state).removeprefix("STATE_")
        print(f"{order:17} {state:12} {saga.failure.reason:13} {'INCONSISTENT' if wrong else 'ok'} {found}")
    states = [saga.state for saga in sagas]
    print(
        f"agent_demo: runs={len(sagas)} committed={states.count(Saga.STATE_COMMITTED)} "
        f"compensated={states.count(Saga.STATE_COMPENSATED)} inconsistent={inconsistent}"
    )
    return inconsistent


async def main() -> int:
    async def ended() -> list[Saga] | None:
        sagas = [saga async for saga in client.list()]
        busy = any(saga.state in (Saga.STATE_RUNNING, Saga.STATE_COMPENSATING) for saga in sagas)
        return None if busy else sagas[::-1]

    os.environ.pop("LEDGER_URL", None)  # This demo always uses a new SQLite ledger.
    async with fresh_stage() as stage:
        await stage.start_coordinator()
        server = ParticipantServer("storefront", coordinator=stage.address)
        for service in SERVICES:
            server.add(service)
        with open_database(stage.data / "storefront.db"):
            async with server, SagaClient(stage.address) as client:
                await run_agents(stage)
                sagas = await stage.wait_until(ended, what="the rollback", timeout_s=TIMEOUT_S)
            return 1 if audit(sagas) else 0


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)  # The outage is intended, so its warnings are noise.
    for number in (signal.SIGTERM, signal.SIGHUP):  # Stop the child processes as on Ctrl-C.
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(asyncio.run(main()))
    except (DemoFailedError, AmendsError, KeyboardInterrupt) as error:
        sys.exit(f"agent_demo: failed: {str(error) or 'interrupted'}")

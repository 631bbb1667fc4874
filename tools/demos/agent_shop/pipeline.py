"""`make agent-demo`: runs four agent orders, kills the last one, and audits the services' database."""

import logging
import os
import threading
from collections import Counter
from collections.abc import Sequence

from sqlalchemy import event, func, select
from sqlalchemy.orm import Session

from agent_shop.database import Entry, balances, sessions
from amends.v1.saga_pb2 import Saga
from tools.demos.agent_shop.stage import TIMEOUT_S, ended_sagas, run_demo, serving
from tools.demos.processes import start_child
from tools.demos.shop.stage import Stage

UNDONE = {"teapot": 0, "cents": 0}  # A zero shows that the step ran and was undone.
EXPECTED = {
    "success": (Saga.STATE_COMMITTED, {"teapot": 2, "cents": 5_000, "parcels": 1, "emails": 1}),
    "shipping-failure": (Saga.STATE_COMPENSATED, {**UNDONE, "emails": 1}),
    "soft-abort": (Saga.STATE_COMPENSATED, {"emails": 1}),
    "sigkill": (Saga.STATE_COMPENSATED, UNDONE),  # No process is left to write an apology.
}


async def run_agents(stage: Stage) -> None:
    """Run the orders. Once the last charge commits, withhold its response and kill the agents and the coordinator."""
    charged, killed = threading.Event(), threading.Event()

    def withhold_last_charge(_: Session) -> None:
        with sessions() as session:
            count = session.scalar(select(func.count()).where(Entry.account == "cents", Entry.amount > 0))
        if count == sum("cents" in balance for _, balance in EXPECTED.values()):
            charged.set()
            killed.wait()

    async def is_charged() -> bool | None:
        agents.check()
        return charged.is_set() or None

    event.listen(sessions, "after_commit", withhold_last_charge)
    environment = {**os.environ, "PYTHONWARNINGS": "ignore::UserWarning"}  # ADK announces its experimental features.
    log = stage.data / "agents.log"
    agents = start_child("agents", ["agent_shop.scripted", stage.address], log=log, environment=environment)
    try:
        await stage.wait_until(is_charged, what="the last charge", timeout_s=TIMEOUT_S)
        stage.kill_coordinator()
    finally:
        agents.kill()
        killed.set()
    print(f"{agents.output()}  SIGKILL to the agents and the coordinator: the charge is committed but not recorded")
    print("  restarting only the coordinator\n", flush=True)
    await stage.start_coordinator()


def audit(all_sagas: Sequence[Saga]) -> int:
    """Print each order beside the services' own data, and return the number of inconsistent runs."""
    sagas = [saga for saga in all_sagas if "adk.follows" not in saga.labels]  # Each email has a saga of its own.
    inconsistent = abs(len(EXPECTED) - len(sagas))
    for saga in sagas:
        order, totals = saga.labels["adk.session"], Counter[str]()
        for each in all_sagas:
            totals.update(balances(each.saga_id) if each.labels["adk.session"] == order else {})
        found = dict(totals)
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
    async with serving() as (stage, client):
        await run_agents(stage)
        return 1 if audit(await ended_sagas(stage, client)) else 0


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)  # The outage is intended, so its warnings are noise.
    run_demo("agent_demo", main)

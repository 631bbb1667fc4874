"""`make langgraph-demo`: starts orders in one process, answers them in another, and audits the services' database."""

import os
import signal
from collections.abc import Mapping

from sqlalchemy import event

from agent_shop.database import balances, sessions
from amends.v1.saga_pb2 import Saga
from tools.demos.agent_shop.stage import TIMEOUT_S, ended_sagas, run_demo, serving
from tools.demos.processes import start_child
from tools.demos.shop.stage import Stage

EXPECTED = {  # A zero shows that the step ran and was undone.
    "approved": ("COMMITTED", {"teapot": 2, "cents": 5_000, "parcels": 1, "emails": 1}),
    "declined": ("COMPENSATED", {"teapot": 0}),
    "shipping-failure": ("COMPENSATED", {"teapot": 0, "cents": 0}),
    "sigkill": ("COMPENSATED", {"teapot": 0, "cents": 0}),
}


async def run_worker(stage: Stage, action: str, *, exit_code: int) -> None:
    """Run one worker process. It is killed as soon as the service has committed the last order's charge."""
    command = ["tools.demos.agent_shop.graph_worker", action, stage.address, str(stage.data / "checkpoints.db")]
    worker = start_child(f"the {action} worker", command, log=stage.data / f"{action}.log", environment=os.environ)

    def kill_if_charged(_: object) -> None:
        if balances("sigkill").get("cents"):
            worker.process.kill()

    async def exited() -> int | None:
        return worker.process.poll()

    event.listen(sessions, "after_commit", kill_if_charged)
    try:
        if await stage.wait_until(exited, what=worker.name, timeout_s=TIMEOUT_S) != exit_code:
            worker.check()
    finally:
        worker.kill()
    print(worker.output(), flush=True)


def audit(states: Mapping[str, str]) -> int:
    """Print each saga's state beside the services' own data, and return the number of inconsistent orders."""
    wrong = [order for order in {**EXPECTED, **states} if (states.get(order), balances(order)) != EXPECTED.get(order)]
    for order, state in states.items():
        print(f"{order:17} {state:12} {'INCONSISTENT' if order in wrong else 'ok'} {balances(order)}")
    committed, compensated = (list(states.values()).count(state) for state in ("COMMITTED", "COMPENSATED"))
    print(f"langgraph_demo: runs={len(states)} {committed=} {compensated=} inconsistent={len(wrong)}")
    return len(wrong)


async def main() -> int:
    async with serving() as (stage, client):
        await run_worker(stage, "start", exit_code=0)
        await run_worker(stage, "answer", exit_code=-signal.SIGKILL)
        print("SIGKILL after the last charge; waiting for the idle timeout\n", flush=True)
        sagas = await ended_sagas(stage, client)
        return 1 if audit({saga.saga_id: Saga.State.Name(saga.state).removeprefix("STATE_") for saga in sagas}) else 0


if __name__ == "__main__":
    run_demo("langgraph_demo", main)

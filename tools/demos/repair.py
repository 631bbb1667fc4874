"""`make repair-demo`: an operator corrects the address of a stopped saga, and its payment stays."""

import json
import os
import shlex
import subprocess
import sys
from datetime import timedelta

from amends import SagaClient
from control_flow.repair import parcel
from tools.demos.agent_shop.stage import TIMEOUT_S, run_demo
from tools.demos.errors import DemoFailedError
from tools.demos.processes import start_child, stop_children
from tools.demos.shop.stage import Stage, fresh_stage

SAGA_ID = "parcel-1"
EXPECTED = [
    "charged 1200 cents",
    "printed a label for 12 Mil Road",
    "voided the label for 12 Mil Road",
    "printed a label for 12 Mill Road",
    "shipped to 12 Mill Road",
]


def environment(**added: str) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("AMENDS_")} | added


def amends(stage: Stage, *arguments: str, exit_code: int = 0) -> None:
    """Show a command as an operator would type it, and run it."""
    print(f"\n$ amends {shlex.join(arguments)}", flush=True)
    command = [sys.executable, "-m", "amends.cli", *arguments]
    ended = subprocess.run(command, env=environment(AMENDS_COORDINATOR=stage.address), check=False)
    if ended.returncode != exit_code:
        raise DemoFailedError(f"the command exited with {ended.returncode}")


async def correct_address(stage: Stage, client: SagaClient) -> None:
    async def has_stopped() -> bool | None:
        return (await client.get(SAGA_ID)).attention_required or None

    print("A customer mistypes the street. The carrier rejects it, and the saga stops instead of rolling back.")
    handle = await client.start(parcel(1200, "12 Mil Road"), saga_id=SAGA_ID)
    await stage.wait_until(has_stopped, what="the saga to stop", timeout_s=TIMEOUT_S)
    amends(stage, "saga", "list")

    corrected = json.dumps({"cents": 1200, "street": "12 Mill Road"})
    retry = ("saga", "retry", SAGA_ID, "--from", "label", "--input", corrected, "--reason", "the customer called")
    amends(stage, *retry, exit_code=2)
    amends(stage, *retry, "--yes")

    await handle.result(timedelta(seconds=TIMEOUT_S))
    amends(stage, "saga", "get", SAGA_ID)


async def main() -> int:
    os.environ.pop("LEDGER_URL", None)  # This demo always uses a new SQLite ledger.
    async with fresh_stage() as stage:
        await stage.start_coordinator()
        command = ["control_flow.repair", stage.address]
        log = stage.data / "post.log"
        service = start_child("the service", command, log=log, environment=environment(PYTHONUNBUFFERED="1"))
        try:
            async with SagaClient(stage.address) as client:
                await correct_address(stage, client)
        finally:
            stop_children([service])
        verbs = ("charged", "refunded", "printed", "voided", "shipped")
        effects = [line for line in service.output().splitlines() if line.startswith(verbs)]

    print("\nThe service has done this:", *effects, sep="\n  ")
    print(f"repair_demo: {'ok' if effects == EXPECTED else 'INCONSISTENT'}")
    return int(effects != EXPECTED)


if __name__ == "__main__":
    run_demo("repair_demo", main)

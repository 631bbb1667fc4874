"""One process of `make langgraph-demo`. Its arguments are `start|answer ADDRESS CHECKPOINTS`."""

import asyncio
import logging
import os
import sys
from datetime import timedelta
from typing import Any

from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.types import Command

from agent_shop.graph import advance
from amends import SagaClient

CITIES = {"approved": "Lisbon", "declined": "Lisbon", "shipping-failure": "Atlantis"}


async def main(action: str, address: str, checkpoints: str) -> None:
    async def send(order: str, given: dict[str, Any] | Command[Any], **options: timedelta) -> None:
        run = await advance(client, saver, order, given, **options)
        detail = run.interrupts[0].value if run.interrupts else run.error or ""
        print(f"process {os.getpid()}: {order:17} {run.status:12} {detail}", flush=True)

    item = {"sku": "teapot", "quantity": 2}
    async with SagaClient(address) as client, AsyncSqliteSaver.from_conn_string(checkpoints) as saver:
        for order, city in CITIES.items():
            await send(order, {**item, "city": city} if action == "start" else Command(resume=order != "declined"))
        if action == "answer":  # Nobody resumes this order, so the demo waits for its idle timeout.
            await send("sigkill", {**item, "city": "Lisbon"}, idle_timeout=timedelta(seconds=5))
            await send("sigkill", Command(resume=True))


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)  # The rollbacks are intended.
    asyncio.run(main(*sys.argv[1:]))

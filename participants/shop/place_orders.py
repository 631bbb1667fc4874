"""Places one order that commits and one that rolls back, at a shop that is already running."""

from __future__ import annotations

import argparse
import asyncio
import sys

from amends import Credentials, SagaClient
from shop.demo.stories import STORIES
from shop.saga import order


async def place_orders(coordinator: str) -> None:
    async with SagaClient(coordinator, credentials=Credentials.from_env()) as client:
        for story in STORIES[:2]:
            outcome = await client.run(order, story.wanted)
            sys.stdout.write(f"{outcome.saga_id} {type(outcome).__name__}\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m shop.place_orders", description=__doc__)
    parser.add_argument("--coordinator", required=True, metavar="HOST:PORT")
    asyncio.run(place_orders(parser.parse_args().coordinator))

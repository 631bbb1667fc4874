"""An order that stops at a wrong address, and waits for a correction: `python -m control_flow.repair COORDINATOR`.

Each step prints what it has done.
"""

import asyncio
import sys
from datetime import timedelta

from amends import ParticipantServer, Rejected, RunningSaga, Service

KNOWN_STREETS = ("12 Mill Road", "3 Quay Street")

post = Service("repair.Post", barrier=False)


@post.step
def charge(cents: int) -> None:
    print(f"charged {cents} cents")


@charge.compensate
def refund(cents: int) -> None:
    print(f"refunded {cents} cents")


@post.step
def label(street: str) -> None:
    print(f"printed a label for {street}")


@label.compensate
def void(street: str) -> None:
    print(f"voided the label for {street}")


@post.step
def ship(street: str) -> None:
    if street not in KNOWN_STREETS:
        raise Rejected(f"the carrier does not know {street}", reason="ADDRESS")
    print(f"shipped to {street}")


@post.saga(timeout=timedelta(hours=1), repair_timeout=timedelta(hours=4))
async def parcel(saga: RunningSaga, cents: int, street: str) -> None:
    # `charge` does not get the street, so a correction of the street leaves the payment as it is.
    await saga.call(charge(cents))
    await saga.call(label(street))
    await saga.pivot(ship(street))


if __name__ == "__main__":
    server = ParticipantServer("post", coordinator=sys.argv[1])
    server.add(post)
    asyncio.run(server.serve())

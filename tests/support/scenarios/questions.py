"""A saga function that sells numbered tickets in answer to questions. Run this module to serve the function."""

import asyncio
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta

from amends import ParticipantServer, Rejected, RunningSaga, Service, Signal, current_step
from tests.support.scenarios.races import serving

BOUND = timedelta(minutes=2)

printer = Service("questions.Printer", barrier=False)
desk = Service("questions.BoxOffice", barrier=False)
printed = {}
"""The guest of each ticket, by the idempotency key of its step."""


@dataclass
class Ticket:
    guest: str
    number: int
    code: str = field(repr=False)


buy = Signal("buy", str, reply=Ticket)
cancel = Signal("cancel", reply=None)
close = Signal("close")


@printer.step(compensation=False)
async def print_ticket(guest: str) -> None:
    printed[current_step().key] = guest


@desk.saga(timeout=timedelta(hours=1), signals=[buy, cancel, close])
async def sell(saga: RunningSaga) -> int:
    sold = 0
    while buy.matches(event := await saga.receive(buy, cancel, close)):
        if event.value.startswith("tout"):
            await saga.refuse(event, f"not for {event.value}", reason="BANNED")
        elif event.value != "ignored":
            await saga.call(print_ticket(event.value))
            sold += 1
            await saga.reply(event, Ticket(event.value, sold, "canary"))

    if cancel.matches(event):
        await saga.reply(event)
        raise Rejected("the show is cancelled")
    return sold


def serving_printer(address):
    printed.clear()
    return serving("printer", printer, address)


@asynccontextmanager
async def box_office(address):
    async with serving_printer(address), serving("desk", desk, address):
        yield


async def main(address):
    server = ParticipantServer("desk", coordinator=address)
    server.add(desk)
    await server.start()
    await server.announced()
    print(f"listening on 127.0.0.1:{server.port}", flush=True)  # noqa: T201 - the parent waits for this line
    await server.serve()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

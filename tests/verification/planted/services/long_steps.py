"""A long step that prints one ticket after another, and resumes from its checkpoint."""

from __future__ import annotations

import asyncio
from datetime import timedelta

from amends import Committed, Guarantee, Rejected, Saga, Service, current_step
from amends.testing import FaultMatrix, Rehearsal
from tests.verification.planted.subject import Subject
from tests.verification.planted.world import TIMEOUT, UNDO_RETRY, Order, World, expect

ORDER = Order(seats=4)
TICKET_S = 2


class Tray:
    """The printed tickets by order, and the orders that were cancelled."""

    def __init__(self) -> None:
        self.tickets = {}
        self.cancelled = set()


class Printer:
    def __init__(self, tray: Tray) -> None:
        self.tray = tray
        self.service = Service("office.Printer", guarantee=Guarantee.KEY)
        self.step = self.service.step(self.print_tickets, heartbeat=timedelta(seconds=5))
        self.step.compensate(self.shred)

    async def print_tickets(self, order: Order) -> None:
        step = current_step()
        for seat in range(step.last_checkpoint(int) or 0, order.seats):
            await self.print_ticket(seat)
            step.report(f"seat {seat}", checkpoint=seat + 1)

    async def print_ticket(self, seat: int) -> None:
        await asyncio.sleep(TICKET_S)
        key = current_step().key
        if key in self.tray.cancelled:
            raise Rejected("the order was cancelled")
        self.tray.tickets.setdefault(key, set()).add(seat)

    async def shred(self, order: Order, _: None) -> None:
        key = current_step().action_key
        self.tray.cancelled.add(key)
        self.tray.tickets.pop(key, None)


class ReportsACheckpointBeforeItsWork(Printer):
    async def print_tickets(self, order: Order) -> None:
        step = current_step()
        for seat in range(step.last_checkpoint(int) or 0, order.seats):
            step.report(f"seat {seat}", checkpoint=seat + 1)
            await self.print_ticket(seat)


class ShredsOnlyACompleteOrder(Printer):
    async def shred(self, order: Order, _: None) -> None:
        key = current_step().action_key
        self.tray.cancelled.add(key)
        if len(self.tray.tickets.get(key, ())) == order.seats:
            del self.tray.tickets[key]


class PrintRoom(World):
    order = ORDER
    saga = Saga("sale", input=Order, timeout=TIMEOUT)
    saga.step("print", Printer(Tray()).step(saga.input), compensation_retry=UNDO_RETRY)

    async def set_up(self) -> None:
        self.tray = Tray()

    def participants(self):
        return {"printer": [self.service_class(self.tray).service]}

    async def audit(self, sales: int) -> None:
        expect("tickets", sum(map(len, self.tray.tickets.values())), sales * ORDER.seats)


def during_the_second_ticket(incident):
    async def script(world) -> int:
        async with Rehearsal(world.participants()) as rehearsal:
            handle = await rehearsal.client.start(world.saga, ORDER)
            await asyncio.sleep(1.9 * TICKET_S)
            await incident(rehearsal, handle)
            return int(isinstance(await handle.wait(), Committed))

    return script


SUBJECT = Subject(
    correct=Printer,
    world=PrintRoom,
    matrices=lambda world: [FaultMatrix(PrintRoom.saga, input=ORDER, world=world)],
    bugs={
        ReportsACheckpointBeforeItsWork: during_the_second_ticket(lambda rehearsal, _: rehearsal.restart("printer")),
        ShredsOnlyACompleteOrder: during_the_second_ticket(lambda _, handle: handle.abort("the customer cancelled")),
    },
)

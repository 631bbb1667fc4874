"""Runs the child saga guide and `make fulfilment-demo`."""

import pytest

from amends.v1.saga_pb2 import DeadLetter, Saga
from control_flow.fulfilment.database import Entry, Ticket, open_database, sessions
from tests.support.docs.pages import DOCS
from tools.demos.fulfilment import EXPECTED, ORDERS, audit

GUIDE = DOCS / "guides" / "child-sagas.md"

BULK_ORDER = """
import asyncio
from datetime import timedelta

from orders import book, recall, shop

from amends import Rejected, RunningSaga, Signal, embedded_sync

delivered = Signal("delivered", bool)

@shop.saga(timeout=timedelta(days=14), signals=[delivered])
async def parcel(saga: RunningSaga, city: str) -> str:
    tracking = await saga.call(book(city))
    accepted = await saga.receive(delivered)
    if not accepted.value:
        raise Rejected("the parcel was refused")
    return tracking

@shop.saga(timeout=timedelta(days=15))
async def bulk(saga: RunningSaga, cities: list[str]) -> None:
    calls = [saga.call(parcel(city), compensation=lambda tracking: recall(tracking)) for city in cities]
    await asyncio.gather(*calls)

if __name__ == "__main__":
    with embedded_sync("sqlite:///sagas.db", services=[shop], name="shop") as client:
        handle = client.start(bulk(["Oslo", "Rome"]), saga_id="bulk-1")
        oslo, rome = handle.child("parcel"), handle.child("parcel_2")
        oslo.signal(delivered, True, event_id="scan-1")
        print(oslo.saga_id, type(oslo.wait()).__name__)
        rome.signal(delivered, False, event_id="scan-2")
        print(type(handle.wait()).__name__)
"""


def test_guide(terminal):
    terminal.follow(GUIDE)
    assert "shipment: fine" in terminal.run("amends check orders.py")
    terminal.run("amends export orders.py:order --out exported")


@pytest.mark.exhaustive
def test_signals_reach_parallel_children(terminal):
    terminal.copy(GUIDE)
    terminal.write("bulk_order.py", BULK_ORDER)
    printed = terminal.run("python bulk_order.py")
    assert printed.endswith("bulk-1~parcel Committed\ncancelled Rome\nrecalled to-Oslo\nCompensated\n")


@pytest.mark.exhaustive
@pytest.mark.crash
@pytest.mark.usefixtures("demo_runners")
def test_demo_ends_consistent(terminal):
    printed = terminal.run("python -m tools.demos.fulfilment")
    assert printed.endswith("fulfilment_demo: orders=4 committed=2 compensated=2 notified=1 inconsistent=0\n")


def test_audit_finds_a_missing_refund_shipment_or_ticket(tmp_path):
    orders = [Saga(saga_id=name, state=f"STATE_{state}") for name, state in EXPECTED.items()]
    shipments = [Saga(parent_saga_id=name, definition_name="shipment") for name in ORDERS for _ in ORDERS[name].parcels]

    with open_database(tmp_path / "fulfilment.db"), sessions() as session:
        for order in (ORDERS[name] for name in EXPECTED if EXPECTED[name] == "COMMITTED"):
            session.add(Entry(subject=order.name, account="confirmations", amount=1))
            session.add_all(Entry(subject=each.label, account="cents", amount=each.cents) for each in order.parcels)
            session.add_all(Entry(subject=each.label, account="bookings", amount=1) for each in order.parcels)

        session.commit()
        assert [audit(sagas) for sagas in (orders + shipments, orders + shipments[1:], [])] == [(0, 0), (0, 1), (0, 4)]

        shipments[-1].dead_letters.append(DeadLetter(dead_letter_id="d", close_time={"seconds": 1}))
        assert audit(orders + shipments) == (0, 1)

        session.add_all(
            [Ticket(dead_letter_id="d", text=""), Entry(subject="rejected/Oslo", account="cents", amount=1)]
        )
        session.commit()
        assert audit(orders + shipments) == (1, 1)

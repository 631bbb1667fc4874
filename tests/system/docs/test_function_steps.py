"""Runs the function steps guide against a local HTTP API that honours `Idempotency-Key`."""

import json
import shutil
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from tests.support.docs.pages import CHECKOUT, DOCS

pytestmark = pytest.mark.slow

GUIDE = DOCS / "guides" / "function-steps.md"
GRPCURL = shutil.which("grpcurl") or shutil.which(CHECKOUT / ".tools/bin/grpcurl")
CLIENT = """
import asyncio
from amends import Saga, SagaClient
from tour import BookHotel, Tour, book, tour

once = Saga("once", input=BookHotel)
once.step("book", book(once.input), at_most_once=True)

async def main():
    async with SagaClient("localhost:7070") as client:
        print((await client.run(tour, Tour(BookHotel("Oslo"), "Rome"))).output)
        print((await client.run(tour, Tour(BookHotel("Bern"), "Atlantis"))).reason)
        for city in ("Busy", "", "Proxied"):
            print((await client.run(tour, Tour(BookHotel(city), "Atlantis"))).reason)
        print(type(await client.run(once, BookHotel("Riga"))).__name__)

asyncio.run(main())
"""

USE_THE_METHODS = """
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker
from amends import barrier
from amends.testing import Rehearsal, run
from stock import Item, Stock, order

engine = create_engine("sqlite:///stock.db")
barrier.TABLES.create_all(engine)
with engine.begin() as connection:
    connection.execute(text("CREATE TABLE stock AS SELECT 'tea' AS sku, 5 AS free"))

def show():
    with engine.connect() as connection:
        print(connection.scalar(text("SELECT free FROM stock")))

async def main():
    async with Rehearsal({"stock": [Stock(sessionmaker(engine))]}) as rehearsal:
        await rehearsal.run(order, Item("tea"))
        show()
        async with rehearsal.client.open() as saga:
            await saga.call("take", Stock.take(Item("tea")))
            show()
            await saga.abort()
        show()

run(main)
"""


class HotelApi(BaseHTTPRequestHandler):
    """Applies each new key, then fails that first response. A proxy limits and misroutes some requests."""

    def do_POST(self):
        city = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["city"]
        key = self.headers["Idempotency-Key"]
        if city == "Busy" and self.is_first(key):
            self.reply(429)
        elif city in ("Atlantis", "Busy", ""):
            self.reply(422 if city else 400)
        elif not self.is_first(key):
            self.reply(200, id=city)
        else:
            self.server.bookings.append(city)
            self.reply(500)

    def do_DELETE(self):
        city = self.path.rpartition("/")[2]
        if city == "Proxied" and self.is_first(self.path):
            self.reply(404)
        elif city in self.server.bookings:
            self.server.bookings.remove(city)
            self.reply(500 if city == "Proxied" else 200)
        else:
            self.reply(404, error="no_such_booking")

    def is_first(self, key):
        is_new = key not in self.server.keys
        self.server.keys.add(key)
        return is_new

    def reply(self, status, **body):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.fixture
def bookings(terminal):
    api = terminal.enter_context(HTTPServer(("127.0.0.1", terminal.ports[7300]), HotelApi))
    api.keys, api.bookings = set(), []
    Thread(target=api.serve_forever, args=(0.01,)).start()
    terminal.callback(api.shutdown)
    terminal.environment["no_proxy"] = "127.0.0.1,localhost"
    terminal.copy(GUIDE)
    terminal.serve("amends dev")
    terminal.serve("python hotels.py")
    return api.bookings


def test_http_step_books_once_and_cancels_known_and_unknown_bookings(terminal, bookings):
    terminal.follow(GUIDE)
    terminal.run("python seats.py")
    terminal.write("client.py", CLIENT)
    reasons = ["SOLD_OUT", "SOLD_OUT", "BAD_REQUEST", "SOLD_OUT"]
    assert terminal.run("python client.py").splitlines() == ["Booking(booking_id='Rome')", *reasons, "Compensated"]
    assert bookings == ["Oslo", "Rome"]


def test_method_steps_take_and_put_back_stock(terminal):
    terminal.copy(GUIDE)
    terminal.write("use.py", USE_THE_METHODS)
    assert terminal.run("python use.py").splitlines() == ["4", "3", "4"]


def test_http_guide(terminal):
    terminal.copy(DOCS / "guides" / "http.md")
    terminal.follow(DOCS / "guides" / "http.md")


@pytest.mark.grpcurl
@pytest.mark.skipif(not GRPCURL, reason="needs grpcurl: run `make grpcurl`")
def test_grpcurl_starts_and_reads_a_saga_of_dataclasses(terminal, bookings):
    terminal.run("amends definition apply tour.py")
    tour = {"@type": "type.googleapis.com/tour.Tour", "first": {"city": "Oslo"}, "last_city": "Rome"}
    request = json.dumps({"definition_name": "tour", "input": tour, "wait_timeout": "60s"})
    printed = terminal.run(f"'{GRPCURL}' -plaintext -d '{request}' localhost:7070 amends.v1.SagaService/StartSaga")
    assert json.loads(printed)["saga"]["output"] == {"@type": "type.googleapis.com/hotels.Booking", "bookingId": "Rome"}
    assert bookings == ["Oslo", "Rome"]

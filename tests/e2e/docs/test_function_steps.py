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
        print(type(await client.run(once, BookHotel("Riga"))).__name__)

asyncio.run(main())
"""


class HotelApi(BaseHTTPRequestHandler):
    """Applies each new key, then fails that first response."""

    def do_POST(self):
        city = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["city"]
        key = self.headers["Idempotency-Key"]
        if city == "Atlantis":
            self.reply(422)
        elif key in self.server.keys:
            self.reply(200, id=city)
        else:
            self.server.keys.add(key)
            self.server.bookings.append(city)
            self.reply(500)

    def do_DELETE(self):
        self.server.bookings.remove(self.path.rpartition("/")[2])
        self.reply(200)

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
    terminal.write("client.py", CLIENT)
    assert terminal.run("python client.py").splitlines() == ["Booking(booking_id='Rome')", "SOLD_OUT", "Compensated"]
    assert bookings == ["Oslo", "Rome"]


@pytest.mark.grpcurl
@pytest.mark.skipif(not GRPCURL, reason="needs grpcurl: run `make grpcurl`")
def test_grpcurl_starts_and_reads_a_saga_of_dataclasses(terminal, bookings):
    terminal.run("amends definition apply tour.py")
    tour = {"@type": "type.googleapis.com/tour.Tour", "first": {"city": "Oslo"}, "last_city": "Rome"}
    request = json.dumps({"definition_name": "tour", "input": tour, "wait_timeout": "60s"})
    printed = terminal.run(f"'{GRPCURL}' -plaintext -d '{request}' localhost:7070 amends.v1.SagaService/StartSaga")
    assert json.loads(printed)["saga"]["output"] == {"@type": "type.googleapis.com/hotels.Booking", "bookingId": "Rome"}
    assert bookings == ["Oslo", "Rome"]

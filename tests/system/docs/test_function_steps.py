"""Runs the guides on load, HTTP steps and the barrier."""

import json
import shutil
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from tests.support.docs.pages import CHECKOUT, DOCS, blocks

pytestmark = pytest.mark.slow

GUIDES = DOCS / "guides"
GRPCURL = shutil.which("grpcurl") or shutil.which(CHECKOUT / ".tools/bin/grpcurl")
TOUR = """
from datetime import timedelta

import httpx

import hotels
from amends import Compensated, RunningSaga, Service
from amends.testing import Rehearsal, run
from hotels import book

tours = Service("travel.Tours")


@tours.saga(timeout=timedelta(hours=2))
async def tour(saga: RunningSaga, first_city: str, last_city: str) -> str:
    await saga.call(book(first_city))
    return await saga.pivot(book(last_city, nights=2))


statuses = [429, 201, 422, 200]


def answer(request: httpx.Request) -> httpx.Response:
    print(request.method, request.url.path, statuses[0])
    return httpx.Response(statuses.pop(0), json={"id": "b1"})


async def main() -> None:
    hotels.api = httpx.AsyncClient(base_url="https://hotels.example", transport=httpx.MockTransport(answer))
    async with Rehearsal({"hotels": [hotels.hotels, tours]}) as rehearsal:
        end = await rehearsal.run(tour("Oslo", "Rome"))
        assert isinstance(end, Compensated)
        print(end.reason)


if __name__ == "__main__":
    run(main)
"""
PRIMES = """
import asyncio
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta

import amends

numbers = amends.Service("shop.Numbers", barrier=False)


def count_primes(limit: int) -> int:
    return sum(all(number % divisor for divisor in range(2, number)) for number in range(2, limit))


{snippet}
@numbers.saga(timeout=timedelta(minutes=5))
async def primes(saga: amends.RunningSaga, limit: int) -> int:
    return await saga.call(count(limit), timeout=timedelta(minutes=1))


async def main() -> None:
    async with amends.embedded("sqlite:///sagas.db", services=[numbers], name="numbers") as client:
        end = await client.run(primes(1000))
        if isinstance(end, amends.Committed):
            print(end.output, "primes")


if __name__ == "__main__":
    asyncio.run(main())
"""
SERVER = """
import asyncio
from amends import ParticipantServer
from hotels import hotels
from tour import tours

server = ParticipantServer("hotels", coordinator="localhost:7070")
server.add(hotels)
server.add(tours)
asyncio.run(server.serve())
"""
CLIENT = """
import asyncio
from dataclasses import dataclass
from amends import Retry, Saga, SagaClient
from tour import book, tour

@dataclass
class Stay:
    city: str

once = Saga("once", input=Stay)
once.step("book", book(once.input.city), retry=Retry(maximum_attempts=1))

async def main():
    async with SagaClient("localhost:7070") as client:
        print((await client.run(tour("Oslo", "Rome"))).output)
        print((await client.run(tour("Bern", "Atlantis"))).reason)
        for city in ("Busy", "Proxied"):
            print((await client.run(tour(city, "Atlantis"))).reason)
        print(type(await client.run(once(Stay("Riga")))).__name__)

asyncio.run(main())
"""
DECLARED_TOUR = """
from dataclasses import dataclass
from amends import Saga
from hotels import book

@dataclass
class Stay:
    city: str

@dataclass
class Tour:
    first: Stay
    last_city: str

@dataclass
class Booking:
    booking_id: str

tour = Saga("declared", input=Tour, output=Booking)
tour.step("first", book(tour.input.first.city))
last = tour.pivot("last", book(tour.input.last_city, nights=2))
tour.output(Booking)(booking_id=last.response)
"""

PROVIDER = """
from types import SimpleNamespace

cards = {}

async def issue(points, idempotency_key):
    cards[idempotency_key] = SimpleNamespace(declined=points == 13, code=f"gift-{points}")
    if points in (5, 7):
        if points == 7:
            del cards[idempotency_key]
        raise TimeoutError
    return cards[idempotency_key]

async def void(idempotency_key):
    print("void")

async def find(idempotency_key):
    return cards.get(idempotency_key)
"""

SPEND_TWICE = """
from datetime import timedelta

from sqlalchemy import text

from amends import RunningSaga
from amends.testing import NoFault, Rehearsal, run
from loyalty import create_tables, engine, loyalty, spend


@loyalty.saga(timeout=timedelta(minutes=5))
async def purchase(saga: RunningSaga, customer: str, points: int) -> None:
    await saga.call(spend(customer, points))


class DeliverTwice(NoFault):
    async def call(self, site, send):
        if site.step == "spend":
            await send()
        return await send()


async def main() -> None:
    await create_tables()
    async with engine.begin() as connection:
        await connection.execute(text("INSERT INTO account VALUES ('c1', 50)"))

    async with Rehearsal({"shop": [loyalty]}, fault=DeliverTwice()) as rehearsal:
        await rehearsal.run(purchase("c1", 10))

    async with engine.connect() as connection:
        print("points left:", await connection.scalar(text("SELECT points FROM account")))
    await engine.dispose()


if __name__ == "__main__":
    run(main)
"""

USE_THE_BARRIER = """
import logging
from datetime import timedelta
from sqlalchemy import text
from amends import Compensated, RunningSaga
from amends.testing import Rehearsal, run
from gift_shop import gifts, issue
from loyalty import create_tables, engine, loyalty, spend

@loyalty.saga(timeout=timedelta(hours=1))
async def redeem(saga: RunningSaga, points: int) -> None:
    await saga.call(spend("ann", points))
    await saga.call(issue(points), at_most_once=True)

async def main():
    logging.disable()
    await create_tables()
    async with engine.begin() as connection:
        await connection.execute(text("INSERT INTO account VALUES ('ann', 50)"))
    async with Rehearsal({"shop": [loyalty, gifts]}) as rehearsal:
        for points in (10, 99, 13, 5, 7):
            end = await rehearsal.run(redeem(points))
            async with engine.connect() as connection:
                left = await connection.scalar(text("SELECT points FROM account"))
            print(end.reason if isinstance(end, Compensated) else "ok", left)
    await engine.dispose()

run(main)
"""


class HotelApi(BaseHTTPRequestHandler):
    """Applies each new key, then fails that first response. A proxy limits and misroutes some requests."""

    def do_POST(self):
        city = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["city"]
        key = self.headers["Idempotency-Key"]
        if city == "Busy" and self.is_first(key):
            self.reply(429)
        elif city in ("Atlantis", "Busy"):
            self.reply(422)
        elif not self.is_first(key):
            self.reply(200, id=city)
        else:
            self.server.bookings.append(city)
            self.reply(500)

    def do_GET(self):
        self.reply(404, error="no_such_booking")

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
    api.keys = set()
    api.bookings = []
    Thread(target=api.serve_forever, args=(0.01,)).start()
    terminal.callback(api.shutdown)
    terminal.environment["no_proxy"] = "127.0.0.1,localhost"
    terminal.copy(GUIDES / "http.md")
    terminal.write("tour.py", TOUR)
    terminal.serve("amends dev")
    terminal.write("serve.py", SERVER)
    terminal.serve("python serve.py")
    return api.bookings


def test_http_step_waits_for_a_busy_api_and_cancels_after_a_refusal(terminal):
    terminal.copy(GUIDES / "http.md")
    terminal.write("tour.py", TOUR)

    requests = ["POST /bookings 429", "POST /bookings 201", "POST /bookings 422", "DELETE /bookings/b1 200"]
    assert terminal.run("python tour.py").splitlines() == [*requests, "SOLD_OUT"]
    terminal.run("amends check --strict tour.py")


def test_http_step_books_once_and_cancels_known_and_unknown_bookings(terminal, bookings):
    terminal.write("client.py", CLIENT)
    reasons = ["SOLD_OUT", "SOLD_OUT", "SOLD_OUT"]
    assert terminal.run("python client.py").splitlines() == ["Rome", *reasons, "Compensated"]
    assert bookings == ["Oslo", "Rome"]


def test_duplicate_call_spends_points_once(terminal):
    terminal.copy(GUIDES / "barrier.md")
    terminal.write("spend_twice.py", SPEND_TWICE)

    assert terminal.run("python spend_twice.py") == "points left: 40\n"
    assert terminal.run("python purge.py") == "deleted rows: 0\n"


@pytest.mark.exhaustive
def test_burst_stays_within_the_limit(terminal):
    terminal.follow(GUIDES / "load.md")


def test_cpu_heavy_step_runs_in_a_spawned_process(terminal):
    (snippet,) = (code for code in blocks(GUIDES / "load.md", "python") if "ProcessPoolExecutor" in code)
    terminal.write("primes.py", PRIMES.format(snippet=snippet))

    assert terminal.run("python primes.py") == "168 primes\n"


def test_barrier_steps_undo_a_refused_effect_and_look_up_an_unanswered_one(terminal):
    terminal.copy(GUIDES / "barrier.md")
    terminal.write("provider.py", PROVIDER)
    terminal.write("use.py", USE_THE_BARRIER)
    ends = ["ok 40", "TOO_FEW_POINTS 40", "DECLINED 40", "ok 35", "void", "OUTCOME_UNKNOWN 35"]
    assert terminal.run("python use.py").splitlines() == ends


@pytest.mark.exhaustive
@pytest.mark.grpcurl
@pytest.mark.skipif(not GRPCURL, reason="needs grpcurl: run `make grpcurl`")
def test_grpcurl_starts_and_reads_a_saga_of_dataclasses(terminal, bookings):
    terminal.write("trip.py", DECLARED_TOUR)
    terminal.run("amends definition apply trip.py")
    tour = {"@type": "type.googleapis.com/trip.Tour", "first": {"city": "Oslo"}, "last_city": "Rome"}
    request = json.dumps({"definition_name": "declared", "input": tour, "wait_timeout": "60s"})
    printed = terminal.run(f"'{GRPCURL}' -plaintext -d '{request}' localhost:7070 amends.v1.SagaService/StartSaga")
    assert json.loads(printed)["saga"]["output"] == {"@type": "type.googleapis.com/trip.Booking", "bookingId": "Rome"}
    assert bookings == ["Oslo", "Rome"]

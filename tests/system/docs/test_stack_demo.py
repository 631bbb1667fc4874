"""Runs the Django shop's demo and tests, serves it with two workers, and checks that its guide quotes it."""

import os
import random
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from uuid import uuid4

import httpx
import psycopg
import pytest

from django_shop.payment_api import DECLINED_CARD, LOST_REPLY_CARD, Charge, payment_api
from tests.support import mysql
from tests.support.docs.pages import CHECKOUT, DOCS, blocks
from tests.support.engines import outside_engine
from tests.support.waiting import eventually_blocking
from tools.demos.django_shop.__main__ import TIMEOUT_S, Application
from tools.demos.django_shop.audit import CENTS, COPIES, ShopData, audit, read_shop

GUIDE = DOCS / "guides" / "django.md"
SHOP = CHECKOUT / "participants" / "django_shop"

DEMO_REPORT = """\
swapped     COMMITTED    confirmed  charges=2 paid=900 Emma
declined    COMPENSATED  cancelled  charges=0 paid=0
lost-reply  COMPENSATED  cancelled  charges=1 paid=0
sigkill     COMMITTED    confirmed  charges=1 paid=1200 Middlemarch
stock: 18 of 20 copies, 2 sold
stack_demo: sagas=4 committed=2 compensated=2 inconsistent=0
"""

FAULT_MATRIX = """
import asyncio
from contextlib import asynccontextmanager
from uuid import UUID

import pytest
from django.core.management import call_command
from django.db import connection

from amends import Committed
from amends.testing import FaultMatrix
from django_shop.checkout import checkout, payments, provider, shop, swap
from django_shop.models import Order
from django_shop.payment_api import payment_api
from tools.demos.django_shop.audit import audit, read_shop

ORDER = UUID(int=1)

def reset():
    call_command("flush", interactive=False)
    call_command("loaddata", "books", verbosity=0)
    Order.objects.create(pk=ORDER)
    connection.close()

def rows(query):
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchall()

class World:
    def __init__(self, api):
        self.api = api

    def participants(self):
        return {"shop": [shop, payments]}

    async def check(self, end):
        tables = await asyncio.to_thread(read_shop, rows)
        states = {str(ORDER): "COMMITTED" if isinstance(end, Committed) else "COMPENSATED"}
        lines, inconsistent = audit(states, tables, self.api.charges.values(), {})
        assert not inconsistent, lines

@asynccontextmanager
async def opened():
    await asyncio.to_thread(reset)
    with payment_api() as api:
        provider.http.base_url = api.url
        yield World(api)

MATRIX = FaultMatrix(checkout, input=checkout(ORDER, "Middlemarch", "visa"), signals={swap: "Emma"}, world=opened)

@pytest.mark.django_db(transaction=True)
@pytest.mark.fault_matrix(MATRIX, sample=True)
def test_orders_stay_consistent(fault_case):
    result = fault_case.run()

    assert not result.warnings
"""


@pytest.mark.exhaustive
@pytest.mark.crash
@pytest.mark.usefixtures("demo_runners")
def test_stack_demo_ends_consistent(terminal):
    assert terminal.run("python -m tools.demos.django_shop").endswith(DEMO_REPORT)


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.exhaustive)])
def test_shop_passes_its_own_tests(terminal, database, request):
    if database == "postgres":
        terminal.environment["DJANGO_SHOP_DATABASE_URL"] = request.getfixturevalue("postgres_database")
    assert " 14 passed in " in terminal.run(f"python -m pytest -p no:cacheprovider -p no:langsmith_plugin {SHOP}")


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("demo_runners")
@pytest.mark.parametrize("database", ["sqlite", pytest.param("mysql", marks=mysql.ONLY)])
def test_swap_survives_a_fault_matrix(terminal, database, request):
    if database == "mysql":
        terminal.environment["DJANGO_SHOP_DATABASE_URL"] = request.getfixturevalue("postgres_database")
    terminal.write("pytest.ini", (SHOP / "pytest.ini").read_text("utf-8"))
    terminal.write("test_faults.py", FAULT_MATRIX)
    assert " passed" in terminal.start("python -m pytest test_faults.py").finish(bound_s=900)


def answer_to(shop, path, form):
    """Repeat a request until the shop answers it, as the guide tells clients to."""
    responses = []

    def is_answered():
        with suppress(httpx.TransportError):
            responses.append(shop.http.post(path, data=form))
        return responses and responses[-1].status_code != 503

    eventually_blocking(is_answered, what=f"an answer to {path}", bound_s=TIMEOUT_S)
    return responses[-1].raise_for_status().json()


def send_twice_at_once(shop, path, **form):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(partial(answer_to, shop, path), [form, form]))


def order_and_swap(shop, number):
    order = str(uuid4())
    card = LOST_REPLY_CARD if number < 2 else "visa"
    send_twice_at_once(shop, "/orders", order_id=order, title="Emma", card=card)

    for title in ("Middlemarch", "Emma"):
        answers = send_twice_at_once(shop, f"/orders/{order}/swap", request_id=str(uuid4()), title=title)
        assert answers == [{"cents": CENTS[title]}] * 2
    if number % 2:
        assert send_twice_at_once(shop, f"/orders/{order}/cancel") == [{"status": "cancelled"}] * 2
    return order


def workers_that_answered(shop):
    shop.http.get("/")
    return set(re.findall(r"^<(\d+)>$", shop.server.output(), re.MULTILINE))


@mysql.not_on_mysql("two workers need a ledger on PostgreSQL")
@pytest.mark.parametrize("kills", [False, pytest.param(True, marks=[pytest.mark.exhaustive, pytest.mark.crash])])
def test_two_gunicorn_workers_share_the_orders(tmp_path, postgres_database, kills):
    """A sync worker serves one request at a time, so both get requests about the other's sagas."""
    with payment_api() as api, Application(tmp_path, api, cooling_off_s=3_600, database_url=postgres_database) as shop:
        shop.create_tables()
        shop.serve("--workers=2", "--access-logfile=-", "--access-logformat=%(p)s")
        shop.wait_until(lambda: len(workers_that_answered(shop)) == 2, "both workers")
        worker = int(min(workers_that_answered(shop)))

        with ThreadPoolExecutor(4) as pool:
            running = pool.map(partial(order_and_swap, shop), range(4))
            if kills:
                shop.wait_until(lambda: len(api.charges) > 4, "a swap")
                os.kill(worker, signal.SIGKILL)
            orders = list(running)

        shop.wait_until(lambda: list(map(shop.status, orders)) == ["paid", "cancelled"] * 2, "the last statuses")
        states = shop.states()

    with psycopg.connect(postgres_database) as connection:
        lines, inconsistent = audit(states, read_shop(connection.execute), api.charges.values(), {})
    assert not inconsistent, lines
    assert len(api.charges) == 4 * 3
    assert shop.server.process.returncode == 0, shop.server.output()


@mysql.ONLY
@pytest.mark.crash
@pytest.mark.timeout(300)
def test_orders_on_mysql_survive_kills(tmp_path, postgres, postgres_database):
    """Each round ends the database's sessions, and then kills the worker while it has orders under way."""
    choices = random.Random(1)

    def order(card):
        order_id = str(uuid4())
        answer_to(shop, "/orders", {"order_id": order_id, "title": "Emma", "card": card})

    with payment_api() as api, Application(tmp_path, api, cooling_off_s=1, database_url=postgres_database) as shop:
        shop.create_tables()
        for _ in range(3):
            shop.serve()
            for card in choices.sample(["visa", "visa", DECLINED_CARD, LOST_REPLY_CARD], k=4):
                order(card)
            postgres.end_sessions(postgres_database.rpartition("/")[2])
            shop.kill()

        shop.serve()
        shop.http.get("/")

        def have_ended():
            states = shop.states()
            return len(states) == 12 and set(states.values()) <= {"COMMITTED", "COMPENSATED"}

        shop.wait_until(have_ended, "the sagas to end")
        states = shop.states()

    with outside_engine(postgres_database) as engine, engine.connect() as connection:
        tables = read_shop(lambda query: connection.exec_driver_sql(query).all())
    lines, inconsistent = audit(states, tables, api.charges.values(), {})
    assert not inconsistent, lines
    assert list(states.values()).count("COMMITTED") >= 6


@pytest.mark.parametrize(
    ("status", "title", "more_charges", "inconsistent"),
    [
        ("cancelled", "Emma", [Charge("undone", 900, refunded=True)], 0),
        ("cancelled", "Emma", [Charge("undone", 900)], 1),
        ("cancelled", "Emma", [Charge("sold", 900)], 1),
        ("cancelled", "Emma", [Charge("unknown", 900)], 1),
        ("cancelled", "Middlemarch", [], 2),
        ("paid", "Emma", [], 1),
    ],
)
def test_audit_compares_both_sides(status, title, more_charges, inconsistent):
    states = {"sold": "COMMITTED", "undone": "COMPENSATED"}
    shop = ShopData({"sold": "confirmed", "undone": status}, [("sold", title)], COPIES | {"Emma": 9})
    assert audit(states, shop, [Charge("sold", 900), *more_charges], {})[1] == inconsistent


def test_guide_quotes_the_application():
    code = "".join(path.read_text("utf-8") for path in SHOP.glob("*.py"))
    assert [quoted for quoted in blocks(GUIDE, "python") if quoted not in code] == []

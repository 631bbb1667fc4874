"""A large matrix: a checkout with two children and three scenarios, on SQLite and an HTTP provider."""

from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import httpx
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker

from amends import Committed, Compensated, Rejected, Retry, Saga, Service, barrier, current_step
from amends.http import send
from amends.testing import FaultMatrix, Scenario
from tests.support.faults.folders import new_folder

TIMEOUT = timedelta(minutes=10)
UNDO_RETRY = Retry(total_timeout=TIMEOUT)
COUNTERS = ("stock", "coupon", "points", "parcel", "order")

sessions = sessionmaker()
shop = Service("checkout.Shop", barrier=sessions)
providers = Service("checkout.Providers", barrier=False, ignore_database_writes=True)
records: dict[str, bool] = {}
"""Whether each key's charge or label is in force at the provider."""


@dataclass
class Cart:
    refused_at: str = ""


def answer(request: httpx.Request) -> httpx.Response:
    if request.method == "DELETE":
        records[request.url.path.rpartition("/")[2]] = False
    elif request.url.params["refuse"] == "true":
        return httpx.Response(402)
    else:
        records.setdefault(request.url.params["key"], True)
    return httpx.Response(200)


api = httpx.AsyncClient(base_url="https://provider.example", transport=httpx.MockTransport(answer))


def database_step(name: str):
    add = text("UPDATE counter SET value = value + :change WHERE name = :name")

    def take(cart: Cart, session: Session) -> None:
        if cart.refused_at == name:
            raise Rejected(f"no {name}", reason="REFUSED")
        session.execute(add, {"name": name, "change": 1})

    def give_back(cart: Cart, _: None, session: Session) -> None:
        session.execute(add, {"name": name, "change": -1})

    take.__name__ = f"take_{name}"
    give_back.__name__ = f"give_back_{name}"
    step = shop.transaction(take)
    step.compensate(give_back)
    return step


def provider_step(name: str):
    async def create(cart: Cart) -> None:
        query = {"key": str(current_step().key_uuid), "refuse": cart.refused_at == name}
        await send(api, "POST", f"/{name}", params=query, rejected={402: "REFUSED"}, sealed={402})

    async def cancel(cart: Cart, _: None) -> None:
        await send(api, "DELETE", f"/{name}/{current_step().action_key_uuid}")

    create.__name__ = f"create_{name}"
    cancel.__name__ = f"cancel_{name}"
    step = providers.step(create)
    step.compensate(cancel)
    return step


STEPS = {name: database_step(name) for name in COUNTERS} | {name: provider_step(name) for name in ("charge", "label")}


def add_steps(saga: Saga, *names: str) -> Saga:
    for name in names:
        saga.step(name, STEPS[name](saga.input), compensation_retry=UNDO_RETRY)
    return saga


@shop.transaction
def undo_payment(cart: Cart, session: Session) -> None:
    session.execute(text("UPDATE counter SET value = value - 1 WHERE name = 'points'"))
    session.execute(text("INSERT INTO void VALUES ('charge')"))


@shop.transaction
def undo_shipment(cart: Cart, session: Session) -> None:
    session.execute(text("UPDATE counter SET value = value - 1 WHERE name = 'parcel'"))
    session.execute(text("INSERT INTO void VALUES ('label')"))


payment = add_steps(Saga("payment", input=Cart, timeout=TIMEOUT), "points", "charge")
shipment = add_steps(Saga("shipment", input=Cart, timeout=TIMEOUT), "parcel", "label")
checkout = add_steps(Saga("checkout", input=Cart, timeout=TIMEOUT), "stock", "coupon")
checkout.step("pay", payment(checkout.input), compensation=undo_payment(checkout.input), compensation_retry=UNDO_RETRY)
checkout.step(
    "ship", shipment(checkout.input), compensation=undo_shipment(checkout.input), compensation_retry=UNDO_RETRY
)
add_steps(checkout, "order")


class Shop:
    empty_database = b""

    def participants(self):
        return {"shop": [shop], "providers": [providers]}

    def check(self, end):
        sales = int(isinstance(end, Committed))
        with sessions() as session:
            counters = dict(session.execute(text("SELECT name, value FROM counter")).all())
            voided = session.scalar(text("SELECT count(*) FROM void"))
        assert counters == dict.fromkeys(COUNTERS, sales)
        assert sum(records.values()) - voided == 2 * sales


@asynccontextmanager
async def opened():
    records.clear()
    with new_folder() as folder:
        file = Path(folder) / "shop.db"
        file.write_bytes(Shop.empty_database)
        engine = create_engine(f"sqlite:///{file}")

        if not Shop.empty_database:
            barrier.TABLES.create_all(engine)
            with engine.begin() as connection:
                connection.execute(text("CREATE TABLE counter (name TEXT, value INT)"))
                connection.execute(text("CREATE TABLE void (name TEXT)"))
                connection.execute(text("INSERT INTO counter VALUES (:name, 0)"), [{"name": name} for name in COUNTERS])
            Shop.empty_database = file.read_bytes()

        sessions.configure(bind=engine)
        yield Shop()
        engine.dispose()


CHECKOUT = FaultMatrix(
    checkout,
    input=Cart(),
    world=opened,
    scenarios=[Scenario(f"no-{name}", input=Cart(name), expect=Compensated) for name in ("coupon", "charge", "label")],
)

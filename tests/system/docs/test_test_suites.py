"""Runs the recipes for fault matrices in a test suite, and the mistakes that they cure."""

import pytest

from tests.support.docs.pages import DOCS, named_files

PAGE = DOCS / "reference" / "fault-matrix.md"

STORE = """
import os
from dataclasses import dataclass

from sqlalchemy import Column, MetaData, String, Table, func, select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from amends import Committed, Saga, Service

engine = create_async_engine("URL")
sessions = async_sessionmaker(engine)
metadata = MetaData()
orders = Table("orders", metadata, Column("item", String))
shop = Service("store.Shop", barrier=sessions)


@dataclass
class Cart:
    item: str


@shop.transaction
async def place(cart: Cart, session: AsyncSession) -> None:
    await session.execute(orders.insert().values(item=cart.item))


@place.compensate
async def cancel(cart: Cart, _: None, session: AsyncSession) -> None:
    await session.execute(orders.delete())


checkout = Saga("checkout", input=Cart)
checkout.step("place", place(checkout.input))


class Store:
    def participants(self):
        return {"shop": [shop]}

    async def check(self, end):
        async with sessions() as session:
            assert await session.scalar(select(func.count()).select_from(orders)) == isinstance(end, Committed)
"""

STORE_TEST = """
import pytest
from postgres_world import opened
from store import Cart, checkout

from amends.testing import FaultMatrix

CHECKOUT = FaultMatrix(checkout, input=Cart("tea"), world=opened)


@pytest.mark.fault_matrix(CHECKOUT)
def test_orders(fault_case):
    fault_case.run()
"""

SETTINGS = """
INSTALLED_APPS = ["amends.django", "orders"]
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "NAME": "DATABASE", "USER": "postgres", "HOST": "127.0.0.1", "PORT": 0
}}
"""

MODELS = """
from django.db import models


class Order(models.Model):
    id = models.AutoField(primary_key=True)
"""

SAGAS = """
from dataclasses import dataclass

import amends.django
from amends import Saga, Service
from orders.models import Order

shop = Service("orders.Shop", barrier=amends.django.Database())


@dataclass
class Cart:
    item: str


@shop.transaction
def place(cart: Cart) -> None:
    Order.objects.create()


@place.compensate
def cancel(cart: Cart, _: None) -> None:
    Order.objects.all().delete()


checkout = Saga("checkout", input=Cart)
checkout.step("place", place(checkout.input))
"""

SOME_CASES = "-k 'no-fault or reply-lost] or soft-abort or place/action/duplicate-on-two or discovered'"


@pytest.fixture
def store(terminal, postgres_database):
    terminal.copy(PAGE)
    terminal.write("store.py", STORE.replace("URL", postgres_database.replace("postgresql", "postgresql+asyncpg")))
    terminal.write("test_store.py", STORE_TEST)
    return terminal


@pytest.fixture
def django_project(terminal, postgres, postgres_database):
    database = postgres_database.rpartition("/")[2]
    terminal.copy(PAGE)
    terminal.write("pytest.ini", "[pytest]\nDJANGO_SETTINGS_MODULE = settings\n")
    (terminal.folder / "orders").mkdir()
    terminal.write("orders/__init__.py", "")
    terminal.write("orders/models.py", MODELS)
    terminal.write("orders/sagas.py", SAGAS)
    settings = SETTINGS.replace('"DATABASE"', f'"{database}"').replace('"PORT": 0', f'"PORT": {postgres.port}')
    terminal.write("settings.py", settings)
    return terminal


@pytest.mark.exhaustive
def test_two_workers_share_a_module_level_asyncpg_engine_and_a_database(store):
    output = store.run(f"python -m pytest -p no:django -n 2 test_store.py {SOME_CASES}")
    assert "7 passed" in output


@pytest.mark.exhaustive
def test_pool_that_outlives_its_run_points_to_the_recipe(store):
    world = named_files(PAGE)["postgres_world.py"]
    store.write("postgres_world.py", world.replace("own_pool(engine), ", ""))
    output = store.run(
        "python -m amends.testing test_store:CHECKOUT --case checkout/place/action/duplicate-on-two-replicas", status=1
    )
    assert "Fault matrix > A module-level async engine" in output


def test_pytest_django_runs_a_matrix_and_drops_its_database(django_project, postgres):
    output = django_project.run(f"python -m pytest test_orders.py {SOME_CASES}")
    assert "8 passed" in output
    with postgres.connect("postgres") as connection:
        assert not connection.execute("SELECT datname FROM pg_database WHERE datname LIKE 'test_test_%'").fetchall()


def test_django_world_refuses_to_empty_a_real_database_whatever_its_name(django_project):
    django_project.write(
        "real.py",
        "import django\nfrom django.conf import settings\n"
        "settings.configure(INSTALLED_APPS=['amends.django', 'orders'], "
        "DATABASES={'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'test_shop.db'}})\n"
        "django.setup()\nfrom test_orders import CHECKOUT\n",
    )
    output = django_project.run("python -m amends.testing real:CHECKOUT --case checkout/no-fault", status=1)
    assert "would empty 'test_shop.db', which is not a test database" in output


@pytest.mark.exhaustive
def test_orm_call_on_the_event_loop_points_to_the_recipe(django_project):
    tests = named_files(PAGE)["test_orders.py"]
    django_project.write("test_orders.py", tests.replace("def check", "async def check"))
    output = django_project.run("python -m pytest test_orders.py -k no-fault", status=1)
    assert "SynchronousOnlyOperation" in output
    assert "Fault matrix > pytest-django" in output

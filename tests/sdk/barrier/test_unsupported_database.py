"""A database without a dialect is named as early as possible, with the cure."""

import pytest
from django.core.management import call_command
from sqlalchemy import create_engine, inspect
from sqlalchemy.orm import Session, sessionmaker

import amends.django
from amends import ParticipantServer, Service, barrier, outbox
from tests.support.django_app import django_database, in_thread
from tests.support.ports import CLOSED_ADDRESS

pytestmark = pytest.mark.unit

CURE = "not oracle: keep the data in one of those"


@pytest.fixture
def engine():
    engine = create_engine("sqlite://")
    engine.dialect.name = "oracle"
    yield engine
    engine.dispose()


@pytest.mark.parametrize(
    ("tables", "error"), [(barrier.TABLES, barrier.BarrierUseError), (outbox.TABLES, outbox.OutboxUseError)]
)
def test_create_all_names_the_database(engine, tables, error):
    with pytest.raises(error, match=CURE):
        tables.create_all(engine)

    assert inspect(engine).get_table_names() == []


def test_server_refuses_a_service_on_it(engine):
    service = Service("unsupported.Shop", barrier=sessionmaker(engine))

    @service.transaction
    def sell(session: Session) -> None:
        """The server never calls this."""

    with pytest.raises(barrier.BarrierUseError, match=CURE):
        ParticipantServer("shop", coordinator=CLOSED_ADDRESS).add(service)


def test_server_takes_a_service_on_it_that_has_no_transaction(engine):
    service = Service("unsupported.Prices", barrier=sessionmaker(engine))

    @service.step(read_only=True)
    def quote() -> None:
        """This step needs no barrier."""

    ParticipantServer("shop", coordinator=CLOSED_ADDRESS).add(service)


async def test_django_migrates_it_and_refuses_a_service_on_it(tmp_path, monkeypatch):
    monkeypatch.setattr("django.db.backends.sqlite3.base.DatabaseWrapper.vendor", "oracle")

    async with django_database(f"sqlite:///{tmp_path / 'db'}") as alias:
        service = Service("unsupported.DjangoShop", barrier=amends.django.Database(alias))

        @service.transaction
        def sell() -> None:
            """The server never calls this."""

        await in_thread(lambda: call_command("migrate", database=alias, verbosity=0))
        with pytest.raises(barrier.BarrierUseError, match=CURE):
            ParticipantServer("shop", coordinator=CLOSED_ADDRESS).add(service)

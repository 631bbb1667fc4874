"""S4: a barrier's reply and an outbox event wait for the synchronous standby, even if they come from a stored row.

The standby goes down, and the test cancels each wait for it. PostgreSQL then reports success with only a warning.
"""

import asyncio
from contextlib import asynccontextmanager, closing

import grpc
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

import amends.django
from amends import Rejected, SagaNotFoundError, outbox
from tests.support.barrier import effects, points_calls
from tests.support.barrier.django_participant import DjangoEffects, django_database_at
from tests.support.barrier.drivers import PSYCOPG, PSYCOPG2, url_for_case
from tests.support.barrier.go_points import built, points_process
from tests.support.barrier.participant import Step, database_at, make_tables, running_participant
from tests.support.django_app import django_database
from tests.support.participant.bank import Script, payment
from tests.support.postgres import NOT_TESTED, find_package, replicated_servers
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CANCEL = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
REPLAY = (("amends-replay", "1"),)
UNKNOWN = (grpc.StatusCode.ABORTED, grpc.StatusCode.UNKNOWN)


@pytest.fixture(scope="module")
def servers():
    with replicated_servers(find_package() or pytest.skip(NOT_TESTED)) as servers:
        yield servers


@pytest.fixture
def database(servers, request):
    """With `client_min_messages = error`, PostgreSQL would not send the warning, and with `local` it would not wait."""
    name = servers[0].create_database()
    with closing(servers[0].connect("postgres")) as connection:
        connection.execute(f"ALTER DATABASE {name} SET client_min_messages = {getattr(request, 'param', 'notice')}")
        connection.execute(f"ALTER DATABASE {name} SET synchronous_commit = local")
    return servers[0].url(name)


@asynccontextmanager
async def cancelled_waits(servers):
    """Stop the standby and cancel every wait for it. Yields the list of cancellations."""
    primary, standby = servers
    cancelled = []

    async def cancel():
        with closing(primary.connect("postgres")) as connection:
            while True:
                cancelled.extend(connection.execute(CANCEL).fetchall())
                await pause()

    standby.kill()
    task = asyncio.create_task(cancel())
    try:
        yield cancelled
    finally:
        task.cancel()
        standby.start()


def assert_unknown(reply):
    assert getattr(reply, "code", None) in UNKNOWN, reply
    assert getattr(reply, "sealed", False) is False, reply


def reject(_session):
    raise Rejected("no")


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("database", "plain", "driver"),
    [("notice", False, PSYCOPG), ("error", True, PSYCOPG), ("error", "django", PSYCOPG), ("notice", True, PSYCOPG2)],
    indirect=["database"],
)
async def test_transaction_and_lookup(servers, database, plain, driver):
    url = url_for_case(database, driver)
    async with (
        django_database_at(url) if plain == "django" else database_at(url, plain=plain) as opened,
        running_participant(opened) as participant,
    ):
        make_tables(opened.outside)
        done = Step(saga_id="done")
        absent = Step(saga_id="absent")
        refused = Step(saga_id="refused")
        replay = Step(saga_id="done", headers=REPLAY)
        retriable = Step(saga_id="done", kind="retriable")

        async with cancelled_waits(servers):
            for call, step in [
                (participant.do, done),
                (participant.do, done),
                (participant.do, replay),
                (participant.find, retriable),
            ]:
                assert_unknown(await call(step))
            for call in (participant.find, participant.undo, participant.undo, participant.do):
                assert_unknown(await call(done))
            for call in (participant.find, participant.find, participant.do):
                assert_unknown(await call(absent))

            participant.handlers.do = reject
            for call in (participant.do, participant.do, participant.find):
                assert_unknown(await call(refused))

        assert (await participant.do(replay)).effect_id == "1"
        assert (await participant.do(done)).sealed
        assert (await participant.do(refused)).sealed


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", [effects.PaymentsParticipant, DjangoEffects])
async def test_effect(servers, database, kind):
    payments = kind(url=database, threaded=False)
    async with database_at(effects.with_driver(database), plain=True) as other:
        make_tables(other.outside)
    async with payments.serving() as caller:
        for calls in [(caller.act, caller.act), (caller.act, caller.look_up, caller.undo), (caller.undo,)]:
            async with cancelled_waits(servers):
                for call in calls:
                    assert_unknown(await call())
            assert (await calls[-1]()).code is grpc.StatusCode.OK


@pytest.mark.parametrize("django", [False, True])
async def test_outbox(servers, database, django):
    """The relay already holds its lease when the event becomes visible."""
    engine = create_engine(effects.with_driver(database))
    publisher = outbox.MemoryPublisher()
    outbox.TABLES.create_all(engine)
    sessions = sessionmaker(engine)
    busy = asyncio.Event()
    free = asyncio.Event()

    class Publisher:
        async def publish(self, event):
            if event.key == "slow":
                busy.set()
                await free.wait()
            await publisher.publish(event)

    def write(key):
        with sessions.begin() as session:
            outbox.publish("topic", key, b"", content_type="text/plain", session=session)

    write("slow")
    async with (
        django_database(database) as alias,
        amends.django.Relay(Publisher(), using=alias) if django else outbox.Relay(sessions, Publisher()),
    ):
        await busy.wait()
        async with cancelled_waits(servers) as cancelled:
            await asyncio.to_thread(write, "unconfirmed")
            while len(cancelled) < 4 and not publisher.events:
                await pause()
            assert publisher.events == []

        free.set()
        assert {event.key for event in await publisher.received(2)} == {"slow", "unconfirmed"}

    engine.dispose()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("django", [False, True])
async def test_request_does_not_deliver_an_unconfirmed_start(servers, database, tmp_path, django):
    engine = create_engine(effects.with_driver(database))
    outbox.TABLES.create_all(engine)
    sessions = sessionmaker(engine)

    def write():
        with sessions.begin() as session:
            outbox.start_saga(payment(), Script(["ok"]), saga_id="order-7", session=session)

    async with (
        in_process_coordinator(tmp_path) as node,
        django_database(database) as alias,
        amends.django.Relay(client=node.client, using=alias) if django else outbox.Relay(sessions, client=node.client),
        cancelled_waits(servers),
    ):
        await asyncio.to_thread(write)

        with pytest.raises(SagaNotFoundError, match="may still be in the outbox"):
            await node.client.get("order-7")

    engine.dispose()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("database", ["notice", "error"], indirect=True)
async def test_go(servers, database, tmp_path):
    program = points_process(built(), database=database, coordinator=effects.NO_COORDINATOR, log=tmp_path / "log")
    await program.start()
    try:
        points_calls.PointsDatabase(database).open_account("ann")
        async with grpc.aio.insecure_channel(program.address) as channel:

            def step(saga_id, **others):
                return points_calls.Step(channel, points_calls.Metadata(saga_id=saga_id, **others))

            done = step("done")
            absent = step("absent")
            refused = step("refused")
            replay = step("done", terms=REPLAY)
            retriable = step("done", kind="retriable")

            async with cancelled_waits(servers):
                for call in (done.spend, done.spend, replay.spend, done.find, retriable.find, *[done.give_back] * 2):
                    assert_unknown(await call())
                assert_unknown(await done.spend())
                for call in (absent.find, absent.find, absent.spend, *[lambda: refused.spend(1000)] * 2, refused.find):
                    assert_unknown(await call())

            assert not isinstance(await replay.spend(), points_calls.Refused)
            assert (await done.spend()).sealed
            assert (await refused.spend(1000)).sealed
    finally:
        await program.kill()

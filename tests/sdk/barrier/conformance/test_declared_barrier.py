"""With `Service(barrier=)`, no refactoring of a compensation changes what it gets after a lost reply (S4)."""

import logging
from functools import partial
from types import SimpleNamespace

import pytest
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import sessionmaker

import amends.django
from amends import (
    Compensated,
    DefinitionError,
    Guarantee,
    InvalidParticipantError,
    Retry,
    Saga,
    Service,
    barrier,
    current_step,
)
from amends.participant import service_handler
from amends.testing import Rehearsal, run
from tests.support.barrier.django_participant import django_database_at
from tests.support.barrier.drivers import other_drivers
from tests.support.barrier.fixtures import database_url
from tests.support.barrier.function_steps import STEP, Held, Seat, process
from tests.support.barrier.participant import database_at, make_tables

pytestmark = pytest.mark.conformance

UNDONE = []


@pytest.fixture(autouse=True)
def nothing_undone():
    UNDONE.clear()


@pytest.fixture
def sessions(sqlite_url):
    return sessionmaker(create_engine(sqlite_url, poolclass=NullPool))


@pytest.fixture(
    params=[
        *(f"sqlite-{each}" for each in ("transaction-sync", "transaction-async", "effect-async")),
        *(f"sqlite-{each}-django" for each in ("atomic-sync", "effect-async")),
        *(
            pytest.param(f"postgresql-{each}", marks=pytest.mark.slow)
            for each in ("transaction-async", "atomic-sync-django")
        ),
        *other_drivers(psycopg2="transaction-sync", asyncpg="transaction-async"),
    ]
)
async def case(request):
    _, form, kind, *django = request.param.split("-")
    url = database_url(request)
    async with django_database_at(url) if django else database_at(url, plain=kind == "sync") as opened:
        yield SimpleNamespace(
            block=partial(getattr(amends.django if django else barrier, form), opened.sessions),
            declared=amends.django.Database(opened.sessions) if django else opened.sessions,
            sync=kind == "sync",
        )


def log_skip(key):
    logging.getLogger(__name__).info("nothing to undo for %s", key)


def skips_through_a_helper(request, held):
    if held is None:
        log_skip(current_step().action_key)
        return
    UNDONE.append(held)


def undoes_by_key(request, held):
    UNDONE.append(held or current_step().action_key)


def seats(case, undo, **options):
    """Return a service whose compensation calls `undo` and opens no barrier."""
    service = Service("declared.Seats", guarantee=Guarantee.KEY, **options)
    block = case.block

    def hold(request: Seat) -> Held:
        with block():
            return Held(7)

    async def hold_async(request: Seat) -> Held:
        async with block():
            return Held(7)

    async def undo_async(request, held):
        undo(request, held)

    hold_async.__name__ = "hold"
    service.step(hold if case.sync else hold_async).compensate(undo if case.sync else undo_async)
    return service


async def with_restarts(service, *directions, step=STEP):
    """Make each call in a process that remembers nothing. Return the last status."""
    status = ""
    for direction in directions:
        async with process(service, Seat("a")) as call:
            status = await call(direction, step)
    return status


@pytest.mark.parametrize("undo", [skips_through_a_helper, undoes_by_key])
async def test_compensation_gets_the_stored_response_after_a_restart(case, undo):
    assert await with_restarts(seats(case, undo, barrier=case.declared), "action", "compensation") == "OK"
    assert [Held(7)] == UNDONE


@pytest.mark.parametrize("is_injected", [False, True])
async def test_barrier_behind_an_injected_function_loses_no_undo(sessions, is_injected):
    service = Service("declared.Injected", barrier=sessions, guarantee=Guarantee.BARRIER)
    injected = SimpleNamespace(transaction=lambda: barrier.transaction(sessions))

    @service.step
    def hold(request: Seat) -> Held:
        with injected.transaction() if is_injected else barrier.transaction(sessions):
            return Held(7)

    @hold.compensate
    def release(request: Seat, held: Held | None) -> None:
        if held is not None:
            with injected.transaction() if is_injected else barrier.transaction(sessions):
                UNDONE.append(held)

    assert await with_restarts(service, "action", "compensation") == "OK"
    assert [Held(7)] == UNDONE


async def test_none_means_that_the_action_will_never_run(case):
    service = seats(case, undoes_by_key, barrier=case.declared)
    assert "will never run" in await with_restarts(service, "compensation", "action")
    assert UNDONE == ["s-1/do/action"]


async def test_compensation_is_called_once_and_its_block_runs_once(sessions):
    service = Service("declared.Once", barrier=sessions, guarantee=Guarantee.KEY)
    started = []

    @service.step
    def hold(request: Seat) -> Held:
        with barrier.transaction(sessions):
            return Held(7)

    @hold.compensate
    def release(request: Seat, held: Held | None) -> None:
        started.append(held)
        with barrier.transaction(sessions):
            UNDONE.append(held)

    assert await with_restarts(service, "action", "compensation", "compensation") == "OK"
    assert started == [Held(7)] * 2
    assert [Held(7)] == UNDONE


async def test_async_compensation_reads_a_sync_sessionmaker(sessions):
    service = Service("declared.Mixed", barrier=sessions, guarantee=Guarantee.KEY)

    @service.step
    def hold(request: Seat) -> Held:
        with barrier.transaction(sessions):
            return Held(7)

    @hold.compensate
    async def release(request: Seat, held: Held | None) -> None:
        UNDONE.append(held)

    assert await with_restarts(service, "action", "compensation") == "OK"
    assert [Held(7)] == UNDONE


async def test_unreadable_database_fails_the_call_without_running_the_compensation(tmp_path):
    no_tables = sessionmaker(create_engine(f"sqlite:///{tmp_path / 'empty.sqlite3'}", poolclass=NullPool))
    service = seats(SimpleNamespace(block=None, sync=True), undoes_by_key, barrier=no_tables)
    assert await with_restarts(service, "compensation") != "OK"
    assert UNDONE == []


@pytest.mark.parametrize("declared", ["another database", "none", "another factory"])
async def test_barrier_opens_only_in_the_declared_database(sessions, sqlite_url, tmp_path, caplog, declared):
    url = sqlite_url if declared == "another factory" else f"sqlite:///{tmp_path / 'other.sqlite3'}"
    engine = create_engine(url, poolclass=NullPool)
    make_tables(engine)
    case = SimpleNamespace(block=partial(barrier.transaction, sessions), sync=True)
    service = seats(case, undoes_by_key, barrier=declared != "none" and sessionmaker(engine))
    status = await with_restarts(service, "action")
    is_wrong = declared != "another factory"
    assert (status != "OK") == is_wrong
    assert ("correct the declaration" in caplog.text) == is_wrong


async def test_service_without_a_barrier_compensates_without_the_response():
    service = Service("declared.Plain", barrier=False)

    @service.step
    def hold(request: Seat) -> Held:
        return Held(7)

    hold.compensate(undoes_by_key)
    assert await with_restarts(service, "action", "compensation") == "OK"
    assert UNDONE == ["s-1/do/action"]


@pytest.mark.parametrize("wrong", [True, "default", create_engine("sqlite://"), barrier, amends.django.Database])
def test_barrier_must_name_a_database(wrong):
    with pytest.raises(DefinitionError, match="barrier must be a sessionmaker"):
        Service("declared.Wrong", barrier=wrong)


def test_sync_compensation_cannot_read_an_async_sessionmaker():
    service = seats(SimpleNamespace(block=None, sync=True), undoes_by_key, barrier=async_sessionmaker())
    with pytest.raises(InvalidParticipantError, match="make it `async def`"):
        service_handler(service)


@pytest.mark.parametrize("at_most_once", [True, False])
def test_saga_releases_the_seat_after_a_lost_reply(sessions, at_most_once):
    """The action commits and then fails."""
    service = Service("declared.Sagas", barrier=sessions, guarantee=Guarantee.KEY)
    calls = []

    @service.step
    def hold(request: Seat) -> Held:
        calls.append(request)
        with barrier.transaction(sessions) as session:
            event.listen(session, "after_commit", lambda _: 1 / 0)
            return Held(7)

    hold.compensate(skips_through_a_helper)
    saga = Saga("seat", input=Seat)
    options = {"at_most_once": True} if at_most_once else {"retry": Retry(maximum_attempts=1)}
    saga.step("hold", hold(saga.input), **options)

    async def main():
        async with Rehearsal({"seats": [service]}) as rehearsal:
            assert isinstance(await rehearsal.run(saga, Seat("a")), Compensated)

    run(main)
    assert [Held(7)] == UNDONE
    assert len(calls) == 1

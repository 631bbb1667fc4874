"""After a lost reply, a step's compensation gets the response that the barrier stored (S4)."""

import logging
import uuid
from contextlib import contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial, wraps
from types import SimpleNamespace

import grpc
import pytest
from pydantic import BaseModel, field_validator
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.orm import sessionmaker

import amends.django
from amends import Compensated, Guarantee, Rejected, Saga, Service, barrier, current_step
from amends.participant._dispatch.python_steps import handlers, stored_responses
from amends.testing import Rehearsal, run
from tests.support.barrier.django_participant import django_database_at
from tests.support.barrier.drivers import other_drivers
from tests.support.barrier.fixtures import database_url
from tests.support.barrier.function_steps import Held, Seat, process
from tests.support.barrier.participant import Step, database_at

pytestmark = pytest.mark.conformance


@pytest.fixture(
    params=[
        *(f"sqlite-{each}" for each in ("transaction-sync", "transaction-async", "effect-sync", "effect-async")),
        *(f"sqlite-{each}-django" for each in ("atomic-sync", "effect-sync", "effect-async")),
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
        block = partial(getattr(amends.django if django else barrier, form), opened.sessions)
        yield SimpleNamespace(opened=opened, block=block, sync=kind == "sync", undone=[])


def seats(case, *, early=False):
    """Return a service. Its compensation tests the response before its block if `early`."""
    service = Service("stored.Seats")
    block = case.block

    def note(request, held, effect):
        assert not getattr(effect, "started_before", False)
        case.undone.append((request, held))

    def hold(request: Seat) -> Held:
        with block():
            return Held(0)  # It serializes to no bytes.

    def release(request: Seat, held: Held | None) -> None:
        if not (early and held is None):
            assert barrier.transaction  # The SDK sees that this function uses the barrier.
            with block() as effect:
                note(request, held, effect)

    async def hold_async(request: Seat) -> Held:
        async with block():
            return Held(0)

    async def release_async(request: Seat, held: Held | None) -> None:
        if not (early and held is None):
            assert amends.django.effect
            async with block() as effect:
                note(request, held, effect)

    hold_async.__name__ = "hold"
    service.step(hold if case.sync else hold_async).compensate(release if case.sync else release_async)
    return service


@pytest.mark.parametrize("early", [False, True])
async def test_in_the_same_process(case, early):
    never = Step(saga_id="s-2")
    async with process(seats(case, early=early), Seat("a")) as call:
        assert [await call(each) for each in ("action", "compensation", "compensation")] == ["OK"] * 3
        assert await call("compensation", never) == "OK"
        assert "will never run" in await call("action", never)
    assert case.undone == [(Seat("a"), Held(0))]


async def test_after_a_restart(case):
    async with process(seats(case), Seat("a")) as call:
        assert await call("action") == "OK"
    async with process(seats(case, early=True), Seat("a")) as call:
        assert "returned without opening its barrier" in await call("compensation")
    async with process(seats(case), Seat("a")) as call:
        assert [await call("compensation") for _ in range(2)] == ["OK"] * 2
    assert case.undone == [(Seat("a"), Held(0))]


async def test_a_function_that_never_uses_the_barrier_gets_none():
    service = Service("stored.Plain")
    seen = []

    @service.step
    def hold(request: Seat) -> Held:
        return Held(1)

    @hold.compensate
    def release(request: Seat, held: Held | None) -> None:
        seen.append(held)

    async with process(service, Seat("a")) as call:
        assert [await call(each) for each in ("action", "compensation")] == ["OK"] * 2
    assert seen == [None]


class Fare(BaseModel):
    price: Decimal
    paid_at: datetime | None = None
    token: str = ""

    @field_validator("token")
    @classmethod
    def draw(cls, token):
        return token or uuid.uuid4().hex


@pytest.mark.parametrize("restarted", [False, True])
def test_a_saga_undoes_the_values_that_the_action_saw(sqlite_url, monkeypatch, restarted):
    """The only attempt commits and then fails. After a restart, the validator would draw another token."""
    if restarted:
        monkeypatch.setattr(handlers, "REMEMBERED_REQUESTS", 0)
        monkeypatch.setattr(stored_responses.StoredResponses, "action", lambda _, behaviour: behaviour)
    service = Service("stored.Fares", guarantee=Guarantee.BARRIER)
    done = []
    undone = []

    @service.step
    def pay(request: Fare) -> Fare:
        with barrier.transaction(sessions) as session:
            event.listen(session, "after_commit", lambda _: 1 / 0)
            done.append((request, Fare(price=Decimal("1.50"), paid_at=datetime(2030, 1, 2, tzinfo=UTC))))
            return done[0][1]

    @pay.compensate
    def refund(request: Fare, paid: Fare | None) -> None:
        with barrier.transaction(sessions):
            undone.append((request, paid))

    saga = Saga("fare", input=Seat)
    saga.step("pay", pay.bind(Fare)(price=Decimal("2.0"), token=""), at_most_once=True)
    sessions = sessionmaker(create_engine(sqlite_url, poolclass=NullPool))

    async def main():
        async with Rehearsal({"fares": [service]}) as rehearsal:
            assert isinstance(await rehearsal.run(saga, Seat("a")), Compensated)

    run(main)
    assert repr(undone) == repr(done) != "[]"


DATABASE = SimpleNamespace(sessions=None)


@contextmanager
def unit_of_work():
    with barrier.transaction(DATABASE.sessions):
        yield


def in_helper(work):
    with unit_of_work():
        work()


def decorated(function):
    @wraps(function)
    def wrapper(work):
        import amends.barrier

        with amends.barrier.transaction(DATABASE.sessions):
            function(work)

    return wrapper


@decorated
def in_decorator(work):
    work()


class Repository:
    def run(self, work):
        in_helper(work)


@pytest.mark.parametrize(
    ("run_guarded", "guarantee"),
    [
        (in_helper, None),
        (in_decorator, None),
        (Repository().run, None),
        (partial(in_helper), None),
        (partial(lambda registry, work: registry["run"](work), {"run": in_helper}), Guarantee.BARRIER),
    ],
    ids=["helper", "decorator", "method", "partial", "only declared"],
)
@pytest.mark.parametrize("style", ["returns", "not found", "unguarded"])
async def test_none_is_no_reason_to_skip_the_undo_after_a_restart(sqlite_url, run_guarded, guarantee, style):
    DATABASE.sessions = sessionmaker(create_engine(sqlite_url, poolclass=NullPool))
    service = Service(f"stored.Helped{guarantee is None}", guarantee=guarantee)
    undone = []

    @service.step
    def hold(request: Seat) -> Held:
        run_guarded(list)
        return Held(1)

    def release(request: Seat, held: Held | None) -> None:
        if held is None and style == "not found":
            raise Rejected("no such seat", code=grpc.StatusCode.NOT_FOUND)
        if held is None:
            return
        run_guarded(lambda: undone.append(held))

    def release_unguarded(request: Seat, held: Held | None) -> None:
        if held:
            undone.append(held)

    hold.compensate(release_unguarded if style == "unguarded" else release)
    async with process(service, Seat("a")) as first:
        assert await first("action") == "OK"
        async with process(service, Seat("a")) as restarted:
            assert "without opening its barrier" in await restarted("compensation")
        assert await first("compensation") == "OK"
    assert undone == [Held(1)]


async def test_a_compensation_that_ignores_the_response_needs_no_barrier(sqlite_url):
    DATABASE.sessions = sessionmaker(create_engine(sqlite_url, poolclass=NullPool))
    service = Service("stored.ByRequest")
    undone = []

    @service.step
    def hold(request: Seat) -> Held:
        with unit_of_work():
            return Held(1)

    @hold.compensate
    def release(request: Seat, _: Held | None) -> None:
        undone.append(request)

    for direction in ("action", "compensation"):
        async with process(service, Seat("a")) as call:
            assert await call(direction) == "OK"
    assert undone == [Seat("a")]


UNDONE = []


def undo(what):
    UNDONE.append(what)


def by_key(request: Seat, held: Held | None) -> None:
    if held is None:
        undo(current_step().action_key)
    else:
        undo(held.number)


def by_request(request: Seat, held: Held | None) -> None:
    try:
        if isinstance(held, Held):
            undo(held.number)
            return
        undo(request.seat)
    except KeyError:
        return


def finds_it(request: Seat, held: Held | None) -> None:
    held = held or Held(len(request.seat))
    if held is not None:
        undo(held.number)


def only_logs_it(request: Seat, held: Held | None) -> None:
    logging.getLogger(__name__).info("undoing %s", held)
    undo(request.seat)


def by_key_beside_a_barrier(request: Seat, held: Held | None) -> None:
    key = current_step().action_key
    if not held:
        undo(key)
        return
    with unit_of_work():
        undo(held.number)


def returns_for_another_reason(request: Seat, held: Held | None) -> None:
    if request.seat == "a":
        undo("a")
        return
    with barrier.transaction(DATABASE.sessions):
        if held is not None:
            undo(held.number)


def works_before_its_block(request: Seat, _: Held | None) -> None:
    undo(request.seat)
    with unit_of_work():
        pass


def logs_and_returns(request: Seat, held: Held | None) -> None:
    if held is None:
        logging.getLogger(__name__).info("nothing to undo for %s", current_step().action_key)
        return
    undo(held.number)


def skips_a_part(request: Seat, held: Held | None) -> None:
    for number in [held.number] if held else []:
        undo(number)
    str(request)


def keeps_books_and_returns(request: Seat, held: Held | None) -> None:
    if held is None:
        str(request)
        return
    with unit_of_work():
        undo(held.number)


def passes_it_on(request: Seat, held: Held | None) -> None:
    logs_and_returns(request, held)


WORKING = [by_key, by_request, finds_it, only_logs_it, by_key_beside_a_barrier, returns_for_another_reason]
SKIPPING = [logs_and_returns, skips_a_part, keeps_books_and_returns, passes_it_on]


@pytest.mark.parametrize("release", [*WORKING, works_before_its_block, *SKIPPING])
async def test_after_a_restart_a_compensation_succeeds_if_it_undoes_the_work(sqlite_url, release):
    DATABASE.sessions = sessionmaker(create_engine(sqlite_url, poolclass=NullPool))
    service = Service("stored.Styles")
    UNDONE.clear()

    @service.step
    def hold(request: Seat) -> Held:
        with unit_of_work():
            return Held(1)

    hold.compensate(release)
    for direction in ("action", "compensation"):
        async with process(service, Seat("a")) as call:
            status = await call(direction)
    assert (status.split()[0], len(UNDONE)) == (("INTERNAL", 0) if release in SKIPPING else ("OK", 1))


@pytest.mark.parametrize(("release", "restarted"), [(by_key, False), (by_key, True), (logs_and_returns, False)])
async def test_a_step_without_the_barrier_in_a_service_that_declares_it(release, restarted):
    service = Service("stored.Mixed", guarantee=Guarantee.BARRIER)

    @service.step
    def hold(request: Seat) -> Held:
        raise TimeoutError

    hold.compensate(release)
    async with process(service, Seat("a")) as call:
        assert restarted or (await call("action")).startswith("UNKNOWN")
        assert await call("compensation") == "OK"

"""After a lost reply, a step's compensation gets the response that the barrier stored (S4)."""

import uuid
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from types import SimpleNamespace

import pytest
from pydantic import BaseModel, field_validator
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.orm import sessionmaker

import amends.django
from amends import Compensated, Guarantee, Saga, Service, barrier, current_step
from amends._steps.python_steps import handlers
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
        declared = amends.django.Database(opened.sessions) if django else opened.sessions
        yield SimpleNamespace(declared=declared, block=block, sync=kind == "sync", undone=[])


def seats(case, *, early=False):
    """Return a service. Its compensation tests the response before its block if `early`."""
    service = Service("stored.Seats", barrier=case.declared, guarantee=Guarantee.BARRIER)
    block = case.block

    def note(request, held, effect):
        assert not getattr(effect, "started_before", False)
        case.undone.append((request, held))

    def hold(request: Seat) -> Held:
        with block():
            return Held(0)  # It serializes to no bytes.

    def release(request: Seat, held: Held | None) -> None:
        if not (early and held is None):
            with block() as effect:
                note(request, held, effect)

    async def hold_async(request: Seat) -> Held:
        async with block():
            return Held(0)

    async def release_async(request: Seat, held: Held | None) -> None:
        if not (early and held is None):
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


@pytest.mark.parametrize("early", [False, True])
async def test_after_a_restart(case, early):
    async with process(seats(case), Seat("a")) as call:
        assert await call("action") == "OK"
    async with process(seats(case, early=early), Seat("a")) as call:
        assert [await call("compensation") for _ in range(2)] == ["OK"] * 2
    assert case.undone == [(Seat("a"), Held(0))]


async def test_a_function_that_never_uses_the_barrier_gets_none():
    service = Service("stored.Plain", barrier=False)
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
    sessions = sessionmaker(create_engine(sqlite_url, poolclass=NullPool))
    service = Service("stored.Fares", barrier=sessions, guarantee=Guarantee.BARRIER)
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

    async def main():
        async with Rehearsal({"fares": [service]}) as rehearsal:
            assert isinstance(await rehearsal.run(saga, Seat("a")), Compensated)

    run(main)
    assert repr(undone) == repr(done) != "[]"


@pytest.mark.parametrize("restarted", [False, True])
async def test_a_step_without_a_barrier_block_is_compensated_without_its_response(sqlite_url, restarted):
    sessions = sessionmaker(create_engine(sqlite_url, poolclass=NullPool))
    service = Service("stored.Mixed", barrier=sessions, guarantee=Guarantee.KEY)
    undone = []

    @service.step
    def hold(request: Seat) -> Held:
        raise TimeoutError

    @hold.compensate
    def release(request: Seat, held: Held | None) -> None:
        undone.append((held, current_step().action_key))

    async with process(service, Seat("a")) as call:
        assert restarted or (await call("action")).startswith("UNKNOWN")
        assert await call("compensation") == "OK"
    assert undone == [(None, "s-1/do/action")]

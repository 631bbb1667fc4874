"""Unless a service promises otherwise, a refused step may have written to a database before its request (S3, S4)."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from itertools import count as numbers

import httpx
import pytest
from sqlalchemy import text
from sqlalchemy.orm import sessionmaker

import amends.django
from amends import Guarantee, Rejected, Saga, Service, StepRejected, barrier, current_step
from amends.http import HttpOutcomeUnknownError, HttpRejected, send
from amends.testing import OperatorRequiredError, Rehearsal, run
from amends.v1.saga_pb2 import DeadLetter
from tests.sdk.http.steps import INSERT, Stay, count, mocked, request
from tests.support.barrier.django_participant import django_database_at
from tests.support.barrier.function_steps import Seat, process
from tests.support.barrier.participant import Step

NUMBERS = numbers()
NOTICE = "undeclared-database-writes"
REJECTED = "FAILED_PRECONDITION"
UNKNOWN = "UNKNOWN"


def new_service(**options):
    return Service(f"notes.Charges{next(NUMBERS)}", **{"barrier": False, "guarantee": Guarantee.KEY} | options)


def execute(engine, sql):
    with engine.begin() as connection:
        connection.execute(text(sql))


def write_with_sqlalchemy(engine):
    execute(engine, INSERT)


def write_with_the_driver(engine):
    with closing(sqlite3.connect(engine.url.database)) as connection, connection:
        connection.execute(INSERT)


def write_with_a_raw_connection(engine):
    with closing(engine.raw_connection()) as connection:
        connection.cursor().execute(INSERT)
        connection.commit()


def write_in_another_thread(engine):
    with ThreadPoolExecutor(1) as worker:
        worker.submit(execute, engine, INSERT).result()


def settle(service, saga):
    """Return the saga once it has ended or needs an operator, and the rehearsal's notices."""

    async def main():
        async with Rehearsal({"notes": [service]}) as rehearsal:
            with suppress(OperatorRequiredError):
                await rehearsal.run(saga, Stay(), saga_id="s")
            return await rehearsal.client.get("s"), rehearsal.notices

    return run(main)


def sale(service, engine, charge, *, is_pivot=False, **step_options):
    """Return a saga whose only step is `charge`. Its compensation deletes every row."""
    step = service.step(charge, **step_options)
    saga = Saga("sale", input=Stay)
    if is_pivot:
        saga.pivot("charge", step(saga.input))
        return saga

    @step.compensate
    def erase(stay: Stay, _: None) -> None:
        execute(engine, "DELETE FROM notes")

    saga.step("charge", step(saga.input))
    return saga


def declined_after_a_pending_row(engine, *, is_pivot=False, step_options=(), **options):
    """Run a saga whose async step inserts a row and is then declined. Return the settled saga and the requests."""
    service = new_service(**options)
    api = mocked({"/charges": 402}, seen := [])

    async def charge(stay: Stay) -> None:
        execute(engine, INSERT)
        await send(api, "POST", "/charges", rejected={402: "DECLINED"})

    end, _ = settle(service, sale(service, engine, charge, is_pivot=is_pivot, **dict(step_options)))
    return end, seen


@pytest.mark.parametrize("step_options", [{}, {"heartbeat": timedelta(seconds=5)}], ids=["short", "long"])
def test_action_that_wrote_is_sent_once_keeps_its_reason_and_is_compensated(engine, step_options):
    end, seen = declined_after_a_pending_row(engine, step_options=step_options)

    assert end.state == end.STATE_COMPENSATED
    assert end.failure.reason == "DECLINED"
    assert seen == ["/charges"]
    assert count(engine) == 0


@pytest.mark.parametrize(
    "write", [write_with_sqlalchemy, write_with_the_driver, write_with_a_raw_connection, write_in_another_thread]
)
def test_row_is_compensated_however_a_blocking_step_wrote_it(engine, write):
    service = new_service()

    def charge(stay: Stay) -> None:
        write(engine)
        request()

    end, _ = settle(service, sale(service, engine, charge))

    assert end.failure.reason == "DECLINED"
    assert count(engine) == 0


def test_pivot_that_wrote_stays_unknown_and_its_error_names_the_option(engine):
    end, _ = declined_after_a_pending_row(engine, is_pivot=True)

    assert [each.reason for each in end.dead_letters] == [DeadLetter.REASON_OUTCOME_UNKNOWN]
    assert "DECLINED" in end.dead_letters[0].last_error
    assert "ignore_database_writes=True" in end.dead_letters[0].last_error


def test_write_of_a_service_that_ignores_writes_stays(engine):
    end, seen = declined_after_a_pending_row(engine, ignore_database_writes=True)

    assert end.failure.reason == "DECLINED"
    assert seen == ["/charges"]
    assert count(engine) == 1


@pytest.mark.provokes("undeclared-database-writes")
def test_rehearsal_names_a_service_without_the_promise_although_nothing_was_refused(engine):
    service = new_service()

    def charge(stay: Stay) -> None:
        request(200)

    end, notices = settle(service, sale(service, engine, charge))

    assert end.state == end.STATE_COMMITTED
    assert [(each.code, each.subject) for each in notices] == [(NOTICE, service.name)]


@pytest.mark.parametrize(
    ("options", "action"),
    [
        ({"ignore_database_writes": True}, lambda: request(200)),
        ({}, lambda: request(200, ignore_database_writes=True)),
        ({}, lambda: None),
    ],
    ids=["service", "request", "no request"],
)
def test_rehearsal_does_not_name_a_service_that_assumes_nothing(engine, options, action):
    service = new_service(**options)

    def charge(stay: Stay) -> None:
        action()

    _, notices = settle(service, sale(service, engine, charge))

    assert notices == []


async def status_of(action, kind="compensatable", **options):
    """Return the name of the status with which a blocking step answers."""
    service = new_service(**options)

    @service.step
    def hold(seat: Seat) -> None:
        action()

    async with process(service, Seat("a")) as call:
        status = await call("action", Step(saga_id="s-1", kind=kind))
    return status.split()[0]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [("compensatable", UNKNOWN), ("pivot", UNKNOWN), ("retriable", UNKNOWN), ("read_only", REJECTED)],
)
async def test_every_action_but_a_read_may_have_written(kind, expected):
    assert await status_of(request, kind) == expected


@pytest.mark.parametrize(("is_promised", "expected"), [(False, UNKNOWN), (True, "UNAVAILABLE")])
async def test_rate_limit_proves_that_nothing_ran_only_with_the_promise(is_promised, expected):
    assert await status_of(lambda: request(429), ignore_database_writes=is_promised) == expected


def reads_then_ignores():
    request(200, read_only=True)
    request(ignore_database_writes=True)


def ignores_only_the_second_refusal():
    with suppress(HttpRejected):
        request(name="first")
    request(name="second", ignore_database_writes=True)


def ignores_only_the_first_refusal():
    with suppress(HttpRejected):
        request(name="first", ignore_database_writes=True)
    request(name="second")


def reads_then_rejects():
    request(200, read_only=True)
    raise Rejected("sold out")


def seals_its_own_rejection():
    with suppress(HttpRejected):
        request()
    raise Rejected("declined", sealed=True)


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        (reads_then_ignores, REJECTED),
        (ignores_only_the_second_refusal, UNKNOWN),
        (ignores_only_the_first_refusal, UNKNOWN),
        (reads_then_rejects, UNKNOWN),
        (seals_its_own_rejection, REJECTED),
        (lambda: request(sealed={402}), UNKNOWN),
    ],
)
async def test_promise_of_one_request_covers_only_its_own_refusal(action, expected):
    assert await status_of(action) == expected


async def test_step_may_catch_a_refusal_and_succeed():
    def action():
        with suppress(HttpRejected):
            request()

    assert await status_of(action) == "OK"


async def test_declared_database_makes_the_promise(engine):
    sessions = sessionmaker(engine)

    def action():
        with barrier.effect(sessions):
            request()

    assert await status_of(action, barrier=sessions) == REJECTED


async def test_declared_django_database_makes_the_promise(sqlite_url):
    async with django_database_at(sqlite_url) as database:

        def action():
            with amends.django.effect(database.sessions):
                request()

        assert await status_of(action, barrier=amends.django.Database(database.sessions)) == REJECTED


async def test_refused_read_rolls_the_transaction_of_an_undeclared_barrier_back(engine):
    def action():
        with barrier.transaction(sessionmaker(engine)) as session:
            session.execute(text(INSERT))
            request(read_only=True)

    assert await status_of(action, barrier=None) == REJECTED
    assert count(engine) == 0


def test_compensation_needs_no_promise():
    service = new_service()
    attempts = []

    @service.step
    async def hold(stay: Stay) -> None: ...

    @hold.compensate
    async def release(stay: Stay, _: None) -> None:
        attempts.append(current_step().attempt)
        await request(429 if len(attempts) < 3 else 200, httpx.AsyncClient)

    @service.step
    async def decline(stay: Stay) -> None:
        raise Rejected("no")

    saga = Saga("sale", input=Stay)
    saga.step("hold", hold(saga.input))
    saga.pivot("decline", decline(saga.input))

    end, notices = settle(service, saga)

    assert end.state == end.STATE_COMPENSATED
    assert notices == []


@pytest.mark.parametrize(
    ("is_promised", "error", "rows"), [(False, HttpOutcomeUnknownError, 0), (True, StepRejected, 1)]
)
def test_refused_effect_is_compensated_unless_it_makes_the_promise(engine, is_promised, error, rows):
    service = new_service()

    @service.step
    def erase(stay: Stay) -> None:
        execute(engine, "DELETE FROM notes")

    async def charge(client):
        options = {"compensation": erase(Stay()), "by_key": True, "ignore_database_writes": is_promised}
        async with client.open(saga_id="s") as saga, saga.effect("charge", **options) as effect:
            execute(engine, INSERT)
            await request(client_class=httpx.AsyncClient, effect=effect)

    async def main():
        async with Rehearsal({"notes": [service]}) as rehearsal:
            with pytest.raises(error):
                await charge(rehearsal.client)
            await rehearsal.settled("s")
            return [each.subject for each in rehearsal.notices if each.code == NOTICE]

    named = run(main)

    assert count(engine) == rows
    assert named == ([] if is_promised else ["charge"])

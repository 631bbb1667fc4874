"""A refused request is no rejection if the step has committed a database write before it (S3, S4)."""

import asyncio
import gc
import inspect
import operator
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from functools import partial
from multiprocessing.pool import ThreadPool
from types import SimpleNamespace
from weakref import WeakSet

import httpx
import pytest
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connections, transaction
from psycopg.sql import SQL, Identifier
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

import amends.django
from amends import Rejected, Service, StepRejected, TryLater, barrier
from amends._inference.database_writes import DatabaseWrites
from amends._support.sql_text import django_statement_text
from amends.http import HttpOutcomeUnknownError, HttpRejected, _writes
from amends.testing import Rehearsal, run
from tests.sdk.http.steps import INSERT, Stay, count, request
from tests.support.barrier.django_participant import django_database_at
from tests.support.barrier.function_steps import Held, Seat, process
from tests.support.barrier.participant import Step, database_at
from tests.support.processes import CHECKOUT
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

REJECTED = "FAILED_PRECONDITION"
UNKNOWN = "UNKNOWN"


@pytest.fixture
def short_wait(monkeypatch):
    monkeypatch.setattr(_writes, "MAX_SETTLE_S", 0.05)


@pytest.fixture
def is_waiting(monkeypatch):
    """An event that is set when a refusal finds that it must wait."""
    waiting = threading.Event()
    has_running_work = DatabaseWrites.has_running_work.fget

    def observed(self):
        if found := has_running_work(self):
            waiting.set()
        return found

    monkeypatch.setattr(DatabaseWrites, "has_running_work", property(observed))
    return waiting


class DjangoOrm:
    def __init__(self, database):
        self.alias = database.sessions
        self.effect = partial(amends.django.effect, self.alias)
        self.guarded = partial(amends.django.atomic, self.alias)

    def execute(self, sql=INSERT):
        with connections[self.alias].cursor() as cursor:
            cursor.execute(sql)

    @contextmanager
    def transaction(self):
        with transaction.atomic(self.alias):
            yield self.execute


class SqlAlchemyOrm:
    def __init__(self, database, engine):
        self.engine = engine
        self.effect = partial(barrier.effect, database.sessions)
        self.guarded = partial(barrier.transaction, database.sessions)

    def execute(self, sql=INSERT):
        with self.transaction() as execute:
            execute(sql)

    @contextmanager
    def transaction(self):
        with self.engine.begin() as connection:
            yield lambda sql=INSERT: connection.execute(text(sql))


@pytest.fixture(params=["sqlalchemy", "django"])
async def orm(request, sqlite_url, engine):
    is_django = request.param == "django"
    async with django_database_at(sqlite_url) if is_django else database_at(sqlite_url, plain=True) as database:
        yield DjangoOrm(database) if is_django else SqlAlchemyOrm(database, engine)


def serve(action):
    service = Service("notes.Payments")
    if inspect.iscoroutinefunction(action):

        async def hold(request: Seat) -> Held:
            await action()
    else:

        def hold(request: Seat) -> Held:
            action()

    @service.step(hold).compensate
    def release(request: Seat, held: Held | None) -> None: ...

    return process(service, Seat("a"))


def committed(orm):
    orm.execute()
    request()


def committed_then_busy(orm):
    with orm.transaction() as execute:
        execute("/* a comment */ INSERT INTO notes VALUES (1)")
    request(429)


def translated(orm):
    orm.execute()
    try:
        request()
    except HttpRejected:
        raise Rejected("declined") from None


def committed_after_the_refusal(orm):
    with orm.transaction() as execute, suppress(HttpRejected):
        execute()
        request()
    raise Rejected("declined")


def in_an_effect(orm):
    with orm.effect():
        committed(orm)


def rolled_back(orm):
    with orm.transaction() as execute:
        execute()
        request()


def only_the_barrier_writes(orm):
    with orm.effect():
        request()


def no_row_changes(orm):
    orm.execute("SELECT * FROM notes")
    orm.execute("UPDATE notes SET id = 2")
    request()


def logged_afterwards(orm):
    try:
        request()
    finally:
        orm.execute()


def ignored(orm):
    orm.execute()
    request(ignore_database_writes=True)


def ignored_after_a_read(orm):
    orm.execute()
    request(200, read_only=True)
    request(ignore_database_writes=True)


def without_a_request(orm):
    orm.execute()
    raise Rejected("the handler's own promise")


@pytest.mark.parametrize(
    ("action", "status", "rows"),
    [
        (committed, UNKNOWN, 1),
        (committed_then_busy, UNKNOWN, 1),
        (translated, UNKNOWN, 1),
        (committed_after_the_refusal, UNKNOWN, 1),
        (in_an_effect, UNKNOWN, 1),
        (rolled_back, REJECTED, 0),
        (only_the_barrier_writes, REJECTED, 0),
        (no_row_changes, REJECTED, 0),
        (logged_afterwards, REJECTED, 1),
        (ignored, REJECTED, 1),
        (ignored_after_a_read, REJECTED, 1),
        (without_a_request, REJECTED, 1),
    ],
)
async def test_sync_action(orm, engine, action, status, rows):
    async with serve(partial(action, orm)) as call:
        answer = await call("action")
    assert answer.split()[0] == status
    assert count(engine) == rows
    assert ("had written to a database" in answer) == (status == UNKNOWN)


def in_executor(work):
    return asyncio.get_running_loop().run_in_executor(None, work)


def closing(work):
    try:
        work()
    finally:
        if settings.configured:
            connections.close_all()


async def in_own_thread(work):
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    thread.join()


async def in_pool_of_own_thread(work):
    def submit():
        with ThreadPoolExecutor() as pool:
            list(pool.map(operator.call, [work]))

    await in_own_thread(submit)


async def in_multiprocessing_thread(work):
    with Context().run(ThreadPool, 1) as pool:  # as if it had started before the step
        pool.map(func=operator.call, iterable=[work])


async def in_done_callback(work):
    go_on = threading.Event()
    with ThreadPoolExecutor() as pool:
        pool.submit(go_on.wait, 30).add_done_callback(lambda _: work())
        go_on.set()


async def in_pool_callback(work):
    with Context().run(ThreadPool, 1) as pool:
        pool.apply_async(int, callback=lambda _: work()).wait(30)


async def in_thread_that_reruns(work):
    class Retrying(threading.Thread):
        def run(self, tries=1):
            self.run(tries - 1) if tries else work()

    thread = Retrying()
    thread.start()
    thread.join()


@pytest.mark.parametrize(
    "in_thread",
    [
        asyncio.to_thread,
        lambda work: sync_to_async(work)(),
        in_executor,
        in_own_thread,
        in_pool_of_own_thread,
        in_multiprocessing_thread,
        in_done_callback,
        in_pool_callback,
        in_thread_that_reruns,
    ],
)
async def test_async_action(orm, in_thread):
    async def action():
        await in_thread(partial(closing, orm.execute))
        await request(client_class=httpx.AsyncClient)

    async with serve(action) as call:
        assert "had written to a database" in await call("action")


async def test_worker_that_a_step_started_serves_others_too(engine):
    """Their writes neither count for the step nor fail after its refusal. The step's own variables stay behind."""
    write = SqlAlchemyOrm(SimpleNamespace(sessions=None), engine).execute
    variable = ContextVar("own")
    seen = []
    started = asyncio.Event()
    written = asyncio.Event()

    async def action():
        variable.set("the step's")
        seen.append(await asyncio.wrap_future(pool.submit(lambda *, fn: variable.get(fn), fn="unset")))
        started.set()
        await written.wait()
        await request(client_class=httpx.AsyncClient)

    with ThreadPoolExecutor(1) as pool:
        async with serve(action) as call:
            answer = asyncio.ensure_future(call("action"))
            await started.wait()
            await asyncio.wrap_future(pool.submit(write))
            written.set()
            assert (await answer).split()[0] == REJECTED

        await asyncio.wrap_future(pool.submit(write))

    assert seen == ["unset"]
    assert count(engine) == 2


@pytest.mark.parametrize(("starts", "status"), [("before", UNKNOWN), ("after", REJECTED), ("ignored", REJECTED)])
async def test_thread_that_outlives_the_refusal(short_wait, orm, engine, starts, status):
    go_on = threading.Event()
    thread = threading.Thread(target=closing, args=[lambda: go_on.wait(30) and orm.execute()], daemon=True)

    def action():
        if starts != "after":
            thread.start()
        try:
            request(ignore_database_writes=starts == "ignored")
        finally:
            if starts == "after":
                thread.start()

    async with serve(action) as call:
        answer = await call("action")
        go_on.set()
        await asyncio.to_thread(thread.join, 30)
    assert answer.split()[0] == status
    assert ("still running" in answer) == (status == UNKNOWN)
    assert count(engine) == 1


async def test_idle_worker_of_a_library_leaves_a_rejection(engine):
    async def action():
        async with other.connect() as connection:  # aiosqlite starts a thread
            await connection.execute(text("SELECT * FROM notes"))
        await request(client_class=httpx.AsyncClient)

    other = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    async with serve(action) as call:
        answer = await call("action")
    await other.dispose()
    assert answer.split()[0] == REJECTED


@pytest.mark.parametrize("in_background", [asyncio.to_thread, in_executor, "task"])
@pytest.mark.parametrize(("writes", "status"), [(True, UNKNOWN), (False, REJECTED)])
async def test_refusal_waits_for_the_work_beside_it(is_waiting, orm, engine, in_background, writes, status):
    """`gather` leaves the sibling running when the request is refused. An earlier request changes nothing."""

    def work():
        is_waiting.wait(30)
        orm.execute(INSERT if writes else "SELECT 1")

    async def in_task(work):
        await eventually(is_waiting.is_set, what="the refusal to wait")
        await asyncio.to_thread(work)

    async def action():
        await request(200, httpx.AsyncClient, read_only=True)
        with suppress(TryLater):
            await request(429, httpx.AsyncClient)
        sibling = (in_task if in_background == "task" else in_background)(partial(closing, work))
        await asyncio.gather(sibling, request(client_class=httpx.AsyncClient))

    async with serve(action) as call:
        answer = await call("action")
    assert answer.split()[0] == status
    assert count(engine) == writes


async def test_shared_batch_that_a_declined_step_scheduled_is_written(orm, engine):
    """The timer inherits the declined step's context, but its batch also holds the rows of other sagas."""
    due = asyncio.Event()
    written = asyncio.get_running_loop().create_future()

    def flush():
        if not due.is_set():
            asyncio.get_running_loop().call_later(0.01, flush)
        else:
            written.set_result(asyncio.ensure_future(asyncio.to_thread(closing, orm.execute)))

    async def action():
        asyncio.get_running_loop().call_later(0.01, flush)
        await request(client_class=httpx.AsyncClient)

    async with serve(action) as call:
        assert (await call("action")).split()[0] == REJECTED
        due.set()
        await (await written)
    assert count(engine) == 1


class Result:
    """Stands for a large value."""


class Reader(threading.Thread):
    def run(self):
        self.result = self.work()


async def in_thread_with_attribute(work):
    thread = Reader()
    thread.work = work
    thread.start()
    thread.join()


async def in_pool_with_result(work):
    with Context().run(ThreadPool, 1) as pool:
        pool.apply_async(work).get(30)


@pytest.mark.parametrize("in_thread", [asyncio.to_thread, in_executor, in_thread_with_attribute, in_pool_with_result])
async def test_watcher_keeps_no_finished_call_alive(engine, in_thread):
    """The results must go without a garbage collection, which large values do not trigger."""
    alive = WeakSet()
    counts = []

    def read(argument):
        alive.update([argument, result := Result()])
        return result

    async def action():
        for _ in range(20):
            await in_thread(partial(read, Result()))
        counts.append(len(alive))
        await request(client_class=httpx.AsyncClient)

    async with serve(action) as call:
        gc.disable()
        try:
            assert (await call("action")).split()[0] == REJECTED
        finally:
            gc.enable()
    assert counts[0] <= 8  # A worker may not yet have dropped its latest call.


async def test_refusal_waits_for_a_timer_thread(is_waiting, orm, engine):
    def action():
        threading.Timer(0, closing, [lambda: is_waiting.wait(30) and orm.execute()]).start()
        request()

    async with serve(action) as call:
        assert "had written to a database" in await call("action")
        assert count(engine) == 1


async def test_worker_task_that_a_refused_step_started_goes_on_writing(short_wait, orm, engine):
    queue = asyncio.Queue()
    workers = []

    async def work():
        while await queue.get():
            await asyncio.to_thread(closing, orm.execute)

    async def action():
        workers[:] = workers or [asyncio.create_task(work())]
        await request(client_class=httpx.AsyncClient)

    async with serve(action) as call:
        assert "still running" in await call("action")
        assert (await call("action", Step(saga_id="s-2"))).split()[0] == REJECTED
    queue.put_nowait(True)
    queue.put_nowait(False)
    await workers[0]
    assert count(engine) == 1


@pytest.mark.parametrize(
    "refused",
    [lambda: asyncio.create_task(request(client_class=httpx.AsyncClient)), lambda: asyncio.to_thread(request)],
    ids=["task", "thread"],
)
async def test_handler_may_record_a_refusal_from_another_task(orm, engine, refused):
    async def action():
        try:
            await refused()
        except HttpRejected:
            await asyncio.to_thread(closing, orm.execute)
            raise

    async with serve(action) as call:
        assert (await call("action")).split()[0] == REJECTED
        assert count(engine) == 1


async def test_handler_may_record_a_refusal_from_a_task_group(orm, engine):
    async def action():
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(request(client_class=httpx.AsyncClient))
        except* HttpRejected:
            await asyncio.to_thread(closing, orm.execute)
            raise

    async with serve(action) as call:
        assert (await call("action")).split()[0] == REJECTED
        assert count(engine) == 1


async def test_thread_keeps_a_run_method_for_other_wrappers(engine):
    """Sentry calls the function behind the method."""
    ran = []

    def action():
        thread = threading.Thread(target=ran.append, args=["once"])
        thread.start()
        thread.join()
        ran.append(thread.run.__self__ is thread and inspect.ismethod(thread.run))
        request()

    async with serve(action) as call:
        assert (await call("action")).split()[0] == REJECTED
        assert ran == ["once", True]


async def test_refused_read_rolls_the_barrier_transaction_back(orm, engine):
    def action():
        with orm.guarded() as guarded:
            orm.execute() if isinstance(orm, DjangoOrm) else guarded.execute(text(INSERT))
            request(read_only=True)

    async with serve(action) as call:
        assert (await call("action")).split()[0] == REJECTED
        assert count(engine) == 0


async def test_open_write_beside_the_request_of_a_barrier_effect(short_wait, orm, engine):
    begun = threading.Event()
    go_on = threading.Event()

    def write():
        with orm.transaction() as execute:
            execute()
            begun.set()
            go_on.wait(30)

    def action():
        with orm.effect():
            pool.submit(closing, write)
            begun.wait(30)
            request()

    with ThreadPoolExecutor(1) as pool:
        async with serve(action) as call:
            answer = await call("action")
            go_on.set()
    assert answer.split()[0] == UNKNOWN
    assert count(engine) == 1


@pytest.mark.parametrize(("options", "status"), [({"isolation_level": "AUTOCOMMIT"}, UNKNOWN), ({}, REJECTED)])
async def test_async_engine_without_a_commit(engine, options, status):
    async def action():
        async with other.connect() as connection:
            await connection.execute(text(INSERT))
            await request(client_class=httpx.AsyncClient)

    other = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), **options)
    async with serve(action) as call:
        answer = await call("action")
    await other.dispose()
    assert answer.split()[0] == status
    assert count(engine) == (status == UNKNOWN)


@pytest.mark.parametrize("writes", [True, False])
async def test_seal_does_not_cover_the_write_of_an_earlier_attempt(orm, engine, writes):
    def action():
        if writes and not count(engine):
            orm.execute()
        try:
            request(sealed={402})
        except HttpRejected as rejection:
            rejections.append(rejection)
            raise

    rejections = []
    async with serve(action) as call:
        for attempt in "12":
            await call("action", Step(saga_id="s-1", headers=(("amends-attempt", attempt),)))
    assert rejections[1].sealed != writes


@pytest.mark.parametrize(("queries", "restarts"), [(True, True), (True, False), (False, True)])
async def test_seal_does_not_cover_what_another_process_may_have_written(orm, queries, restarts):
    def action():
        with orm.effect():
            if queries:
                orm.execute("SELECT * FROM notes")
            try:
                request(statuses.pop(0), sealed={402})
            except HttpRejected as rejection:
                seals.append(rejection)
                raise

    statuses = [500, 402]
    seals = []
    async with serve(action) as first, serve(action) as second:
        await first("action")
        await (second if restarts else first)("action", Step(saga_id="s-1", headers=(("amends-attempt", "2"),)))
    assert seals[0].sealed != (queries and restarts)


async def test_request_in_an_earlier_commit_hook_follows_the_write(sqlite_url, engine):
    def action():
        with transaction.atomic(database.sessions):
            transaction.on_commit(request, using=database.sessions)
            DjangoOrm(database).execute()

    async with django_database_at(sqlite_url) as database, serve(action) as call:
        assert "had written to a database" in await call("action")


@pytest.mark.parametrize(("keeps", "status"), [(True, UNKNOWN), (False, REJECTED)])
async def test_savepoint_decides_about_its_writes(engine, keeps, status):
    """On SQLite, releasing a savepoint that began the transaction commits it."""

    def action():
        with engine.connect() as connection:
            savepoint = connection.begin_nested()
            connection.execute(text(INSERT))
            if keeps:
                savepoint.commit()
            else:
                savepoint.rollback()
                connection.commit()
        request()

    async with serve(action) as call:
        assert (await call("action")).split()[0] == status
        assert count(engine) == keeps


async def test_cancelled_statement_may_have_committed(engine):
    """An async driver goes on with a statement whose task was cancelled."""
    other = create_engine(engine.url, isolation_level="AUTOCOMMIT")

    @event.listens_for(other, "do_execute")
    def cancel_afterwards(cursor, sql, *_):
        cursor.execute(sql)
        raise asyncio.CancelledError

    def action():
        with suppress(asyncio.CancelledError), other.connect() as connection:
            connection.execute(text(INSERT))
        request()

    async with serve(action) as call:
        answer = await call("action")
    other.dispose()
    assert answer.split()[0] == UNKNOWN
    assert count(engine) == 1


async def test_commit_statement_is_a_commit(engine):
    def action():
        with engine.connect() as connection:
            connection.execute(text(INSERT))
            connection.execute(text("COMMIT"))
        request()

    async with serve(action) as call:
        assert (await call("action")).split()[0] == UNKNOWN
        assert count(engine) == 1


@pytest.mark.parametrize("sql", [b'DELETE FROM "notes"', SQL("DELETE FROM {}").format(Identifier("notes"))])
def test_statement_need_not_be_a_string(sql):
    assert django_statement_text(sql, SimpleNamespace(connection=None)) == 'DELETE FROM "notes"'


IMPORT_ORDER = """
import asyncio, sys
from concurrent.futures import ThreadPoolExecutor
import httpx
from amends import Service
from tests.support.barrier.function_steps import Seat, process

if sys.argv[1] == "early":
    import amends.http
from django.conf import settings
from django.db import connection

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
service = Service("notes.Late")


@service.step
async def hold(request: Seat) -> None:
    await asyncio.to_thread(lambda: connection.cursor().execute("INSERT INTO notes VALUES (1)"))
    from amends.http import send

    api = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(402)))
    await send(api, "POST", "http://127.0.0.1", rejected={402: "DECLINED"})


@hold.compensate
def release(request: Seat, held: None) -> None: ...


async def main():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    await asyncio.to_thread(lambda: connection.cursor().execute("CREATE TABLE notes (id int)"))
    async with process(service, Seat("a")) as call:
        print(await call("action"))


asyncio.run(main())
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("order", "why"), [("early", "had written to a database"), ("late", "first imported during")])
def test_no_import_order_hides_a_write_on_an_open_connection_of_another_thread(order, why):
    command = [sys.executable, "-c", IMPORT_ORDER, order]
    assert why in subprocess.check_output(command, text=True, timeout=120, cwd=CHECKOUT)


@pytest.mark.parametrize("is_beside", [False, True])
@pytest.mark.parametrize(("writes", "error"), [(True, HttpOutcomeUnknownError), (False, StepRejected)])
def test_effect_of_a_client_is_undone(is_waiting, engine, writes, error, is_beside):
    service = Service("notes.Effects")

    @service.step
    def erase(request: Stay) -> None:
        with engine.begin() as connection:
            connection.execute(text("DELETE FROM notes"))

    async def write():
        if is_beside:
            await eventually(is_waiting.is_set, what="the refusal to wait")
        with engine.begin() as connection:
            connection.execute(text(INSERT if writes else "SELECT 1"))

    async def pay(client):
        async with (
            client.open(saga_id="s") as saga,
            saga.effect("pay", compensation=erase(Stay()), by_key=True) as effect,
        ):
            if is_beside:
                refused = asyncio.wait_for(request(client_class=httpx.AsyncClient, effect=effect), 5)
                await asyncio.gather(write(), refused)
            await write()
            await request(client_class=httpx.AsyncClient, effect=effect)

    async def main():
        async with Rehearsal({"notes": [service]}) as rehearsal:
            with pytest.raises(error):
                await pay(rehearsal.client)
            return await rehearsal.settled("s")

    ended = run(main)
    assert ended.state == ended.STATE_COMPENSATED
    assert count(engine) == 0


def test_default_executor_of_a_virtual_loop_is_followed(engine):
    def write():
        with engine.begin() as connection:
            connection.execute(text(INSERT))

    async def action():
        await in_executor(write)
        await request(client_class=httpx.AsyncClient)

    async def main():
        await in_executor(int)  # The step does not start the pool's thread.
        await asyncio.get_running_loop().turn()
        async with serve(action) as call:
            return await call("action")

    assert run(main).split()[0] == UNKNOWN

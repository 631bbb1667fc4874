"""An event is stored exactly if its transaction and every savepoint around it commit (O1), in the order of publishing.

A transaction also locks its keys last and in sorted order, so that it cannot deadlock on them, unless it adds a
`before_commit` listener to its session after it has begun.

The programs come from `programs.py`. A failure names its seed; `AMENDS_TEST_SEED=N` runs only that one.
"""

import os
from contextlib import closing, contextmanager
from pprint import pformat

import grpc
import pytest
from sqlalchemy import NullPool, create_engine, delete, event, select
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from amends import barrier
from amends._storage.outbox.starts import CONTENT_TYPE
from amends.outbox.tables import OUTBOX
from tests.sdk.outbox.programs import Main, Note, Order, Run, Second, adds_late_listener, generate
from tests.support.barrier import participant as barred
from tests.support.engines import closed, skip_fsync
from timeline.v1 import timeline_pb2 as pb

pytestmark = pytest.mark.slow

SEEDS = [
    pytest.param(range(25), id="sample"),
    pytest.param(range(25, 400), id="sweep", marks=pytest.mark.exhaustive),
]
FEWER_SEEDS = [
    pytest.param(range(6), id="sample"),
    pytest.param(range(6, 150), id="sweep", marks=pytest.mark.exhaustive),
]


def chosen(seeds):
    seed = os.environ.get("AMENDS_TEST_SEED")
    return [int(seed)] if seed else seeds


class Databases:
    """The outbox's database and a second one, with the statements of each open transaction."""

    def __init__(self, database, folder):
        self.database = database
        self.plain_second = create_engine(f"sqlite:///{folder}/second.db")
        Main.metadata.create_all(database.sync_engine)
        Second.metadata.create_all(self.plain_second)
        skip_fsync(self.plain_second)

        # SQLAlchemy leaves a SQLite transaction open after a failed commit, so the second bind has no pool.
        if database.threaded:
            self.main = database.engine
            self.second = create_engine(self.plain_second.url, poolclass=NullPool)
        else:
            self.main = database.engine.sync_engine
            self.second = create_async_engine(f"sqlite+aiosqlite:///{folder}/second.db", poolclass=NullPool).sync_engine
        skip_fsync(self.second)
        event.listen(self.second, "connect", _enforce_foreign_keys)

        self.locks = []
        self.misordered = []
        for engine in (self.main, self.second):
            event.listen(engine, "before_cursor_execute", self.check_lock_order)
            if engine.dialect.name == "sqlite":
                # Without this, the driver commits when it releases a savepoint that precedes all writes.
                event.listen(engine, "savepoint", _begin)

    def check_lock_order(self, _connection, _cursor, statement, _parameters, context, _many):
        """On SQLite, the insert of the events stands for the locks."""
        if "pg_advisory_xact_lock" in statement:
            lock = context.compiled_parameters[0]["lock"]
            if lock not in self.locks and any(held > lock for held in self.locks):
                self.misordered.append("keys were locked out of order")
            self.locks.append(lock)
        elif statement.startswith("INSERT INTO amends_outbox") and not self.locks:
            self.locks.append(float("-inf"))
        elif statement.startswith("INSERT INTO program_") and self.locks:
            self.misordered.append("a row was written after a key was locked")

    @contextmanager
    def checking(self, seed, program, *, has_begun=False):
        """Yield a list for what must be stored. Compare it with the databases, and empty them."""
        expected = []
        try:
            yield expected
            stored = self._take_stored()
            assert stored["event"] == [name for kind, name in expected if kind == "event"]
            for table in ("order", "note"):
                assert sorted(stored[table]) == sorted(name for kind, name in expected if kind == table)
            assert self.misordered == [] or any(adds_late_listener(each, has_begun=has_begun) for each in program)
            self.misordered.clear()
        except Exception as error:
            error.add_note(f"Replay with AMENDS_TEST_SEED={seed}:\n{pformat(program)}")
            raise

    def _take_stored(self):
        with self.database.sync_engine.begin() as main, self.plain_second.begin() as second:
            events = main.execute(select(OUTBOX).order_by(OUTBOX.c.id))
            stored = {
                "event": [row.key if row.content_type == CONTENT_TYPE else row.event_id for row in events],
                "order": main.scalars(select(Order.name)).all(),
                "note": second.scalars(select(Note.name)).all(),
            }
            main.execute(delete(OUTBOX))
            main.execute(delete(Order))
            second.execute(delete(Note))
        return stored


def _enforce_foreign_keys(connection, _record):
    with closing(connection.cursor()) as cursor:
        cursor.execute("PRAGMA foreign_keys = ON")


def _begin(connection, _name):
    if not connection.connection.driver_connection.in_transaction:
        connection.exec_driver_sql("BEGIN")


@pytest.fixture
async def databases(database, tmp_path):
    databases = Databases(database, tmp_path)
    yield databases
    Main.metadata.drop_all(database.sync_engine)
    await closed(databases.plain_second)


async def run_program(databases, program, bind, base=Session, **options):
    """Return what the model committed. An async session publishes outside `run_sync` wherever it can."""

    class Listened(base):
        pass

    is_async = not databases.database.threaded
    session = AsyncSession(bind, sync_session_class=Listened, **options) if is_async else Listened(bind, **options)
    run = Run(session.sync_session if is_async else session)
    run.session.bind_mapper(Note, databases.second)

    async def call(function, *arguments):
        return await session.run_sync(lambda _: function(*arguments)) if is_async else function(*arguments)

    try:
        for transaction in program:
            databases.locks.clear()
            await call(run.begin, transaction)
            await call(run.end, transaction)
            if transaction.ending == "refused":
                for action in transaction.actions_after_refusal:
                    if str(action).startswith(("publish", "start")):
                        run.perform([action])
                    else:
                        await call(run.perform, [action])
                await call(run.commit)
    finally:
        await call(run.session.close)
    return run.committed


@pytest.mark.parametrize("seeds", SEEDS)
async def test_programs_store_what_the_model_commits(database, databases, seeds):
    for seed in chosen(seeds):
        program = generate(seed)
        with databases.checking(seed, program) as expected:
            expected.extend(await run_program(databases, program, database.engine, autoflush=seed % 2 == 0))


@pytest.mark.parametrize("seeds", SEEDS)
async def test_programs_without_late_listeners_lock_their_keys_last(database, databases, seeds):
    for seed in chosen(seeds):
        program = generate(seed, ("commit", "open savepoint", "second bind fails"), targets=("class", "session"))
        with databases.checking(seed, program) as expected:
            expected.extend(await run_program(databases, program, database.engine))


@pytest.mark.parametrize("seeds", FEWER_SEEDS)
@pytest.mark.parametrize("setup", ["bind_arguments", "invoke_statement", "subclass"])
async def test_programs_whose_session_routes_each_statement(database, databases, setup, seeds):
    """The default database has no outbox, so an insert that bypasses the session fails."""

    class TenantSession(Session):
        def execute(self, statement, params=None, **options):
            if setup == "subclass":
                options["bind_arguments"] = {"bind": databases.main}
            try:
                return super().execute(statement, params, **options)
            except Exception:
                self.rollback()
                raise

    @event.listens_for(TenantSession, "do_orm_execute")
    def route(state):
        assert state.parameters or state.statement.table is not OUTBOX
        if setup == "invoke_statement":
            return state.invoke_statement(bind_arguments={"bind": databases.main})
        if setup == "bind_arguments":
            state.bind_arguments["bind"] = databases.main
        return None

    default = databases.second if database.threaded else AsyncEngine(databases.second)
    for seed in chosen(seeds):
        program = generate(seed, ("commit", "refused", "open savepoint", "rollback", "close"))
        with databases.checking(seed, program) as expected:
            binds = {Order: database.engine}
            expected.extend(await run_program(databases, program, default, TenantSession, binds=binds))


@pytest.mark.parametrize("seeds", FEWER_SEEDS)
@pytest.mark.parametrize("mode", ["create_savepoint", "rollback_only"])
@pytest.mark.parametrize("database", ["postgresql-sync"], indirect=True)
async def test_programs_in_an_outer_transaction(database, databases, mode, seeds):
    endings = ["commit", "refused", "open savepoint"]
    if mode == "create_savepoint":
        endings += ["rollback", "close"]
    for seed in chosen(seeds):
        program = generate(seed, endings)
        with databases.checking(seed, program) as expected, database.engine.begin() as connection:
            expected.extend(await run_program(databases, program, connection, join_transaction_mode=mode))


@pytest.mark.parametrize("seeds", FEWER_SEEDS)
async def test_programs_in_a_barrier(database, databases, seeds, accept_warnings):
    accept_warnings("write-outside-barrier:do")
    barred.make_tables(database.sync_engine)
    runs = []

    def step(session):
        event.listen(session.get_bind(), "before_cursor_execute", databases.check_lock_order)
        session.bind_mapper(Note, databases.second)
        run = Run(session, in_barrier=True)
        runs.append(run)
        run.begin(transaction)
        run.is_committing = True
        if transaction.ending == "second bind fails":
            session.add(Note(name="orphan", parent=-1))
        return pb.DoResponse()

    async with (
        barred.database_at(database.url, plain=database.threaded) as behind,
        barred.running_participant(behind) as participant,
    ):
        participant.handlers.do = step
        for seed in chosen(seeds):
            endings = ("commit", "commit", "commit", "second bind fails")
            transaction, _ = generate(seed, endings, targets=("session", "session, after the actions"))
            databases.locks.clear()
            with databases.checking(seed, [transaction], has_begun=True) as expected:
                answer = await participant.do(barred.Step(saga_id=f"order-{seed}"))
                assert (answer.code is grpc.StatusCode.OK) == (transaction.ending == "commit"), answer.text
                if transaction.ending == "commit":
                    expected.extend(runs[-1].stack.pop())

    await database.alter(*(delete(table) for table in barrier.TABLES.sorted_tables))

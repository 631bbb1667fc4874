"""The barrier refuses what MySQL could not roll back, and leaves the session's settings as it found them."""

import grpc
import pytest
from sqlalchemy import text

from amends import Rejected, TryLater
from tests.support import mysql
from tests.support.barrier.declared_step import declared_step, is_try_later, sell_ticket
from tests.support.barrier.participant import Step, database_at, make_tables, running_participant
from tests.support.engines import outside_engine

pytestmark = [mysql.ONLY, pytest.mark.conformance]

OK = grpc.StatusCode.OK
UNKNOWN = grpc.StatusCode.UNKNOWN


def run(database, *statements):
    with database.outside.begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def selling_then(statement):
    def body(session):
        sell_ticket(session)
        session.execute(text(statement))

    return body


@pytest.mark.parametrize(
    "statement",
    [
        "CREATE TABLE t (a INT)",
        "/* first */ TRUNCATE effect",
        "LOCK TABLES effect WRITE",
        "/*!50000 DROP TABLE t */",
        "--\n-- Empty the table.\n--\nTRUNCATE effect",
        "SET @@session.autocommit = 1",
        "SET foreign_key_checks = 0, autocommit = 1",
        "SET STATEMENT max_statement_time = 5 FOR TRUNCATE effect",
        "/*!50000 COMMIT */",
    ],
)
async def test_statement_that_would_commit_is_refused(database, statement, caplog):
    async with declared_step(database, selling_then(statement)) as call:
        assert (await call()).code is UNKNOWN

    assert "MySQL would commit" in caplog.text
    assert database.effects() == []
    assert database.rows() == {}


@pytest.mark.parametrize(
    "statement", ["CREATE TEMPORARY TABLE t (a INT)", "SELECT 'a; DROP TABLE t'", "SET @autocommit = @@autocommit"]
)
async def test_statement_that_only_resembles_a_commit_runs(database, statement):
    async with declared_step(database, selling_then(statement)) as call:
        assert (await call()).code is OK


@pytest.mark.parametrize("ending", ["rejection", "try later", "bug", "deadlock"])
@pytest.mark.parametrize("kind", ["compensatable", "retriable"])
async def test_no_answer_denies_work_that_a_procedure_has_committed(database, kind, ending, caplog):
    run(database, "CREATE PROCEDURE IF NOT EXISTS tidy() DROP TABLE IF EXISTS staging")

    def body(session):
        selling_then("CALL tidy()")(session)
        if ending == "deadlock":
            session.execute(text("SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213"))
        raise {"rejection": Rejected, "try later": TryLater, "bug": RuntimeError}[ending]("no")

    step = Step(saga_id="s-1", kind=kind)
    async with declared_step(database, body) as call:
        assert (await call(step=step)).code is UNKNOWN
        for direction in ("action", "lookup", "compensation"):
            assert (await call(direction, step=step)).code is grpc.StatusCode.ABORTED

    assert "failed after its transaction had committed" in caplog.text
    assert database.effects() == ["ticket"]


@pytest.mark.sqlalchemy
async def test_rejection_after_the_steps_own_rollback_is_recorded(database):
    def body(session):
        sell_ticket(session)
        session.rollback()
        raise Rejected("no")

    async with declared_step(database, body) as call:
        assert (await call()).sealed

    assert database.effects() == []


async def test_write_to_a_myisam_table_is_refused_before_it_runs(database, caplog):
    run(database, "ALTER TABLE effect ENGINE=MyISAM")

    async with declared_step(database, sell_ticket) as call:
        assert (await call()).code is UNKNOWN

    assert "ALTER TABLE effect ENGINE=InnoDB" in caplog.text
    assert database.effects() == []


async def test_step_may_read_a_myisam_table(database):
    run(database, "CREATE TABLE old (name TEXT) ENGINE=MyISAM", "INSERT INTO old VALUES ('copied')")

    async with declared_step(database, selling_then("INSERT INTO effect (name) SELECT name FROM old")) as call:
        assert (await call()).code is OK

    assert database.effects() == ["ticket", "copied"]


@pytest.mark.parametrize("error", [Rejected, TryLater, RuntimeError])
async def test_no_answer_denies_a_myisam_write_of_a_trigger(database, error):
    run(
        database,
        "CREATE TABLE old (name TEXT) ENGINE=MyISAM",
        "CREATE TRIGGER copies AFTER INSERT ON effect FOR EACH ROW INSERT INTO old VALUES (NEW.name)",
    )

    def body(session):
        sell_ticket(session)
        raise error("no")

    async with declared_step(database, body) as call:
        assert (await call()).code is UNKNOWN
        for direction in ("action", "lookup", "compensation"):
            assert (await call(direction)).code is grpc.StatusCode.ABORTED

    assert database.effects() == []


async def test_barrier_table_must_be_innodb(database, caplog):
    run(database, "ALTER TABLE amends_barrier_horizon ENGINE=MyISAM")

    async with declared_step(database, sell_ticket) as call:
        assert (await call()).code is UNKNOWN

    assert "ALTER TABLE amends_barrier_horizon ENGINE=InnoDB" in caplog.text
    assert database.rows() == {}


async def test_stored_rejection_keeps_its_message_over_a_latin1_connection(postgres_database):
    message = "Zürich, 東京 and \N{TICKET} are sold out"
    attempts = []

    def body(session):
        attempts.append(session)
        raise Rejected(message)

    with outside_engine(postgres_database) as engine:
        make_tables(engine)
    url = f"{postgres_database}?charset=latin1"
    async with database_at(url, plain=True) as database, declared_step(database, body) as call:
        answers = [await call(), await call()]

    assert [answer.text for answer in answers] == [message, message]
    assert len(attempts) == 1


async def test_key_that_the_table_would_cut_is_refused(database, caplog):
    async with running_participant(database) as participant:
        assert (await participant.do(Step(saga_id="s", ledger="x" * 256))).code is UNKNOWN

    assert "at most 255 ASCII characters" in caplog.text
    assert database.effects() == []


@pytest.mark.parametrize("lock", ["SELECT * FROM effect FOR UPDATE", "LOCK TABLES effect WRITE"])
async def test_lock_wait_is_refused_in_time(database, lock):
    run(database, "INSERT INTO effect VALUES (1, 'row')")

    async with declared_step(database, selling_then("UPDATE effect SET name = 'mine' WHERE id = 1")) as call:
        with database.outside.begin() as rival:
            rival.exec_driver_sql(lock)
            answer = await call(timeout_s=2.6)
            rival.exec_driver_sql("UNLOCK TABLES")

    assert is_try_later(answer)
    assert database.effects() == ["row"]


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_lock_timeouts_end_with_their_call(database, is_rejected):
    """A call only lowers them, so the second one would keep those of the first."""
    timeouts_s = []

    def body(session):
        query = text("SELECT LEAST(@@innodb_lock_wait_timeout, @@lock_wait_timeout)")
        timeouts_s.append(session.execute(query).scalar_one())
        if is_rejected:
            raise Rejected("no")

    async with declared_step(database, body) as call:
        await call(step=Step(saga_id="short"), timeout_s=10)
        # After another test's deadlock, a call waits for only a quarter of its timeout.
        await call(step=Step(saga_id="long"), timeout_s=80)

    assert timeouts_s[0] < 10 < timeouts_s[1]


async def test_barrier_takes_no_snapshot_before_the_work(postgres_database, accept_warnings):
    """A step that locks a row and then reads others must see what the lock's last holder has committed."""
    accept_warnings("write-outside-barrier:sell")
    with outside_engine(postgres_database) as engine:
        make_tables(engine)
    counts = []

    def body(session):
        run(database, "INSERT INTO effect VALUES (1, 'meanwhile')")
        counts.append(session.execute(text("SELECT count(*) FROM effect")).scalar_one())

    async with database_at(postgres_database, plain=True) as database, declared_step(database, body) as call:
        await call()

    assert counts == [1]


@pytest.mark.parametrize(
    "headers",
    [{}, {"amends-undo-keys": "parent/child/compensation"}, {"amends-action-hashes": "other.Service/Method=00"}],
    ids=["plain", "child", "other-hash"],
)
async def test_barrier_takes_no_snapshot_before_a_compensation(database, headers, accept_warnings):
    """The barrier reads the action's row first, and the headers make it read more."""
    accept_warnings("write-outside-barrier:declared")
    counts = []

    def body(session):
        run(database, "INSERT INTO effect (name) VALUES ('meanwhile')")
        counts.append(session.execute(text("SELECT count(*) FROM effect")).scalar_one())

    step = Step(saga_id="s-1", headers=tuple(headers.items()))
    async with declared_step(database, body) as call:
        await call(step=step)
        await call("compensation", step=step)

    assert counts == [1, 2]

"""`rejects=` tells a refusal from a lost reply, for the clients of databases and mail servers on real sockets."""

import asyncio
import smtplib
import struct
from contextlib import closing
from types import SimpleNamespace

import asyncpg
import psycopg
import psycopg2
import psycopg_pool
import pytest
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from tests.sdk.functions.lossy_server import close, reset, serving
from tests.sdk.functions.lost_requests import vendor_module
from tests.support.ledger.proxy import PostgresProxy
from tests.support.pgbouncer import pgbouncer
from tests.support.ports import CLOSED_ADDRESS
from tests.support.rejections import error_of, outcome_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

INSERT = "INSERT INTO charges VALUES (1)"


def libpq_url(url):
    return make_url(url).set(drivername="postgresql").update_query_dict({"sslmode": "disable"}).render_as_string(False)


def with_psycopg(url, statement=INSERT):
    with psycopg.connect(libpq_url(url), autocommit=True) as connection:
        connection.execute(statement)


def with_psycopg2(url, statement=INSERT):
    with closing(psycopg2.connect(libpq_url(url))) as connection:
        connection.autocommit = True
        connection.cursor().execute(statement)


async def with_asyncpg(url, statement=INSERT):
    connection = await asyncpg.connect(libpq_url(url))
    try:
        await connection.execute(statement)
    finally:
        await connection.close()


def with_sqlalchemy(url, statement=INSERT):
    url = make_url(url).set(drivername="postgresql+psycopg")
    with create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        connection.execute(text(statement))


each_driver = pytest.mark.parametrize(
    "execute", [with_psycopg, with_psycopg2, with_asyncpg, with_sqlalchemy], ids=["pg3", "pg2", "async", "orm"]
)


@pytest.fixture
def database(postgres_database):
    with_psycopg(postgres_database, "CREATE TABLE charges (id int PRIMARY KEY)")
    return postgres_database


def charge_count(url):
    with psycopg.connect(libpq_url(url)) as connection:
        return connection.execute("SELECT * FROM charges").rowcount


@each_driver
async def test_connection_that_closes_after_a_commit_is_unknown(execute, database):
    async with PostgresProxy.running(database) as proxy:
        proxy.freeze_at(INSERT.encode(), withheld_bytes=0)
        failing = asyncio.create_task(asyncio.to_thread(error_of, execute, proxy.url))
        await eventually(lambda: charge_count(database) == 1, what="the commit")
        proxy.disconnect()
        error = await failing

    assert outcome_of(error) == "unknown"


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
async def test_lost_reply_to_the_commit_of_sqlalchemy_is_unknown(driver, database):
    def commit(url):
        with create_engine(url, poolclass=NullPool).begin() as connection:
            connection.execute(text(INSERT))

    async def commit_on_loop(url):
        async with create_async_engine(url.set(query={"ssl": "disable"}), poolclass=NullPool).begin() as connection:
            await connection.execute(text(INSERT))

    async with PostgresProxy.running(database) as proxy:
        proxy.freeze_at(b"COMMIT", withheld_bytes=0)
        url = make_url(libpq_url(proxy.url)).set(drivername=f"postgresql+{driver}")
        failing = asyncio.create_task(
            asyncio.to_thread(error_of, commit_on_loop if driver == "asyncpg" else commit, url)
        )
        await eventually(lambda: charge_count(database) == 1, what="the commit")
        proxy.disconnect()
        error = await failing

    assert outcome_of(error) == "unknown"


@each_driver
@pytest.mark.parametrize("sqlstate", ["23505", "40001", "40P01", "55P03", "57014"])
def test_error_that_the_server_reports_is_a_rejection(execute, database, sqlstate):
    error = error_of(execute, database, f"DO $$ BEGIN RAISE SQLSTATE '{sqlstate}'; END $$")

    assert outcome_of(error) == "rejected"


@each_driver
def test_session_that_is_terminated_after_a_commit_is_unknown(execute, database):
    statement = f"DO $$ BEGIN {INSERT}; COMMIT; PERFORM pg_terminate_backend(pg_backend_pid()); END $$"

    error = error_of(execute, database, statement)

    assert charge_count(database) == 1
    assert outcome_of(error) == "unknown"


@each_driver
@pytest.mark.parametrize("sqlstate", ["08006", "08007", "40003", "57P02"])
def test_error_that_leaves_a_commit_open_is_unknown(execute, database, sqlstate):
    error = error_of(execute, database, f"DO $$ BEGIN RAISE SQLSTATE '{sqlstate}'; END $$")

    assert outcome_of(error) == "unknown"


@pytest.mark.parametrize(
    ("reason", "outcome"),
    [
        ("decryption failed or bad record mac", "unknown"),
        ("unexpected eof while reading", "unknown"),
        ("certificate verify failed", "unclear"),
    ],
)
def test_tls_error_of_libpq_is_unknown_unless_the_handshake_has_failed(reason, outcome):
    assert outcome_of(psycopg2.OperationalError(f"SSL error: {reason}")) == outcome


@each_driver
async def test_server_connection_that_pgbouncer_loses_after_a_commit_is_unknown(execute, database, postgres):
    async with PostgresProxy.running(database) as proxy:
        proxy.freeze_at(INSERT.encode(), withheld_bytes=0)
        server = SimpleNamespace(
            port=make_url(proxy.url).port, folder=postgres.folder, spawn=postgres.spawn, log=postgres.log
        )

        def execute_through_pgbouncer():
            with pgbouncer(server, proxy.url, mode="session") as url:
                return error_of(execute, url)

        failing = asyncio.create_task(asyncio.to_thread(execute_through_pgbouncer))
        await eventually(lambda: failing.done() or charge_count(database) == 1, what="the commit")
        proxy.disconnect()
        error = await failing

    assert charge_count(database) == 1
    assert outcome_of(error) == "unknown"


@each_driver
@pytest.mark.parametrize(
    ("message", "outcome"),
    [("query timeout", "unknown"), ("query_timeout", "unclear"), ("query_wait_timeout", "unclear")],
)
def test_timeout_of_pgbouncer_is_unknown_only_if_the_server_had_the_query(execute, database, message, outcome):
    error = error_of(execute, database, f"DO $$ BEGIN RAISE SQLSTATE '08P01' USING MESSAGE = '{message}'; END $$")

    assert outcome_of(error) == outcome


@each_driver
def test_refused_database_connection_is_a_rejection(execute):
    assert outcome_of(error_of(execute, f"postgresql://ann:made-up@{CLOSED_ADDRESS}/shop")) == "rejected"


@pytest.mark.parametrize("execute", [with_psycopg, with_psycopg2], ids=["pg3", "pg2"])
def test_database_connection_that_closes_before_the_login_is_a_rejection(execute):
    with serving(b"", close, read=lambda reader, _: reader.read(4)) as server:
        error = error_of(execute, f"postgresql://ann:made-up@{server.address}/shop")

    assert outcome_of(error) == "rejected"


def test_statement_that_had_no_open_connection_is_a_rejection(database):
    connection = psycopg.connect(libpq_url(database))
    connection.close()

    assert outcome_of(error_of(connection.execute, INSERT)) == "rejected"
    assert outcome_of(psycopg_pool.PoolTimeout("couldn't get a connection")) == "rejected"


def test_connection_error_with_a_new_wording_is_unclear():
    assert outcome_of(psycopg.OperationalError("die Verbindung ist weg")) == "unclear"


def with_redis(address):
    host, port = address.split(":")
    with vendor_module("redis").Redis.from_url(f"redis://{host}:{port}?protocol=2", retry=None) as client:
        client.incr("charges")


async def with_async_redis(address):
    async with vendor_module("redis.asyncio").Redis.from_url(f"redis://{address}?protocol=2", retry=None) as client:
        await client.incr("charges")


def read_redis(reader, connection):
    """Confirm each command of the handshake, and stop at the write."""
    while header := reader.readline():
        command = [reader.readline() for _ in range(2 * int(header[1:]))]
        if b"charges\r\n" in command:
            return
        connection.sendall(b"+OK\r\n")


def with_smtplib(address):
    with smtplib.SMTP(address, local_hostname="shop.test") as client:
        client.sendmail("shop@shop.test", "ann@shop.test", "paid")


def read_mail(reader, connection):
    connection.sendall(b"220 ready\r\n")
    while reader.readline().lower() not in {b"data\r\n", b""}:
        connection.sendall(b"250 ok\r\n")
    connection.sendall(b"354 go on\r\n")
    while reader.readline() not in {b".\r\n", b""}:
        pass


def with_pymysql(address):
    host, port = address.split(":")
    with vendor_module("pymysql").connect(
        host=host, port=int(port), user="ann", autocommit=None, ssl_disabled=True
    ) as connection:
        connection.cursor().execute(INSERT)


async def with_asyncmy(address):
    host, port = address.split(":")
    connection = await vendor_module("asyncmy").connect(host=host, port=int(port), user="ann", autocommit=None)
    with closing(connection):
        await connection.cursor().execute(INSERT)


def mysql_packet(number, payload):
    return len(payload).to_bytes(3, "little") + bytes([number]) + payload


def read_mysql(reader, connection):
    """Greet in protocol 10 without TLS, and answer OK until the write."""
    capabilities = b"\x00\x82"
    connection.sendall(
        mysql_packet(0, b"\x0a8.0.0\0" + bytes(4) + b"12345678\0" + capabilities + bytes(16) + b"123456789012\0")
    )
    while header := reader.read(4):
        if INSERT.encode() in reader.read(int.from_bytes(header[:3], "little")):
            return
        connection.sendall(mysql_packet(header[3] + 1, bytes(7)))


def with_pymongo(address):
    patience_ms = 100 if address == CLOSED_ADDRESS else 30_000
    options = {"directConnection": True, "retryWrites": False, "serverSelectionTimeoutMS": patience_ms}
    with vendor_module("pymongo").MongoClient(address, **options) as client:
        client.shop.charges.insert_one({})


def read_mongo(reader, connection):
    """Answer each `hello`, in the old format or the new one, until the write."""
    hello = vendor_module("bson").encode({"ok": 1, "ismaster": True, "minWireVersion": 0, "maxWireVersion": 21})
    while header := reader.read(16):
        length, request_id, _, operation = struct.unpack("<4i", header)
        if b"charges" in reader.read(length - 16):
            return
        is_old = operation == 2004
        body = struct.pack("<iqii", 0, 0, 0, 1) + hello if is_old else bytes(5) + hello
        connection.sendall(struct.pack("<4i", 16 + len(body), 0, request_id, 1 if is_old else operation) + body)
    raise ConnectionResetError  # This was the connection that monitors the server.


READERS = {
    with_redis: read_redis,
    with_async_redis: read_redis,
    with_smtplib: read_mail,
    with_pymysql: read_mysql,
    with_asyncmy: read_mysql,
    with_pymongo: read_mongo,
}
each_client = pytest.mark.parametrize("write", list(READERS))


@each_client
@pytest.mark.parametrize("ending", [close, reset])
def test_connection_that_ends_after_the_write_is_unknown(write, ending):
    with serving(b"", ending, read=READERS[write]) as server:
        error = error_of(write, server.address)

    assert server.charges == 1
    assert outcome_of(error) == "unknown"


@pytest.mark.parametrize("write", [with_redis, with_smtplib, with_pymysql])
def test_connection_that_closes_in_the_handshake_is_unknown(write):
    """These libraries raise the same exception as after a write."""
    with serving(b"", close, read=lambda *_: None) as server:
        error = error_of(write, server.address)

    assert outcome_of(error) == "unknown"


@pytest.mark.parametrize("write", [with_smtplib, with_pymysql, with_asyncmy, with_pymongo])
def test_refused_connection_is_a_rejection(write):
    assert outcome_of(error_of(write, CLOSED_ADDRESS)) == "rejected"


@pytest.mark.parametrize("write", [with_redis, with_async_redis])
def test_refused_connection_of_redis_is_unclear(write):
    """Its default retries report only this error if the server has crashed after the write."""
    assert outcome_of(error_of(write, CLOSED_ADDRESS)) == "unclear"


@pytest.mark.parametrize(
    ("write", "reply"),
    [
        (with_redis, b"-ERR value is not an integer\r\n"),
        (with_redis, b"-LOADING Redis is loading the dataset in memory\r\n"),
        (with_redis, b"-NOAUTH Authentication required\r\n"),
        (with_smtplib, b"554 this looks like spam\r\n"),
        (with_pymysql, mysql_packet(1, b"\xff\xbd\x04#40001Deadlock found")),
        (with_asyncmy, mysql_packet(1, b"\xff\xbd\x04#40001Deadlock found")),
    ],
)
def test_refusal_of_the_server_is_a_rejection(write, reply):
    with serving(reply, close, read=READERS[write]) as server:
        error = error_of(write, server.address)

    assert server.charges == 1
    assert outcome_of(error) == "rejected"


@pytest.mark.parametrize(
    ("write", "reply", "outcome"),
    [
        (with_pymysql, mysql_packet(1, b"\xff\x1d\x04#08S01Server shutdown in progress"), "unknown"),
        (with_pymysql, mysql_packet(1, b"\xff\x9c\x04#HY000Got error 6 during COMMIT"), "unknown"),
        (with_pymysql, mysql_packet(1, b"\xff\x87\x07#70100Connection was killed"), "unknown"),
        (with_pymysql, mysql_packet(7, bytes(7)), "unknown"),
        (with_smtplib, b"garbage\r\n", "unknown"),
        (with_smtplib, b"250 " + b"x" * 9000 + b"\r\n", "unknown"),
        (with_smtplib, b"250 queued\r\n421 shutting down\r\n", "unclear"),
        (with_redis, b"-WRONGTYPE wrong kind of value script: 0a1b, on @user_script:2.\r\n", "unclear"),
    ],
    ids=["shutdown", "commit", "killed", "wrong packet", "no code", "long line", "failed QUIT", "script"],
)
def test_error_that_can_follow_the_write_is_not_a_silent_rejection(write, reply, outcome):
    with serving(reply, close, read=READERS[write]) as server:
        error = error_of(write, server.address)

    assert server.charges == 1
    assert outcome_of(error) == outcome


def test_redis_pipeline_whose_second_command_fails_is_unclear():
    """The first command may have been a read, so a correct program can get this error."""

    def write(address):
        with vendor_module("redis").Redis.from_url(f"redis://{address}?protocol=2", retry=None) as client:
            client.pipeline(transaction=False).incr("seats").incr("charges").execute()

    with serving(b"-ERR value is not an integer\r\n", close, read=read_redis) as server:
        error = error_of(write, server.address)

    assert outcome_of(error) == "unclear"


def test_mail_client_that_never_connected_is_a_rejection():
    client = smtplib.SMTP(local_hostname="shop.test")

    assert outcome_of(error_of(client.noop)) == "rejected"

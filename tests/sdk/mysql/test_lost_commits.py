"""With each driver, `rejects=` tells a refusal of the server from a lost reply to COMMIT."""

import re
import select
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support import mysql
from tests.support.engines import outside_engine
from tests.support.rejections import error_of, outcome_of

pytestmark = mysql.ONLY

BOOK = text("INSERT INTO booking VALUES (1)")
COMMIT = re.compile(rb"(?i)\x03(\x00\x01)?COMMIT$")  # The C library of MySQL sends an empty list of query attributes.


@contextmanager
def losing_the_commits_reply(url):
    """Forward one connection, and close it when the server answers a COMMIT. Yield the URL to connect to."""

    def forward():
        client, _ = listener.accept()
        with client, socket.create_connection((url.host, url.port)) as server:
            request = b""
            while True:
                for source in select.select([client, server], [], [])[0]:
                    data = source.recv(65536)
                    if not data or (source is server and COMMIT.search(request)):
                        return
                    if source is client:
                        request = data
                    (server if source is client else client).sendall(data)

    with ThreadPoolExecutor(1) as pool, socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        forwarding = pool.submit(forward)
        yield url.set(port=listener.getsockname()[1])
        forwarding.result()


def book(url):
    options = {"ssl_disabled": True} if url.get_driver_name() == "pymysql" else {"ssl_mode": "DISABLED"}
    with create_engine(url, poolclass=NullPool, connect_args=options).begin() as connection:
        connection.execute(BOOK)


async def book_on_loop(url):
    async with create_async_engine(url, poolclass=NullPool).begin() as connection:
        await connection.execute(BOOK)


@pytest.mark.parametrize("write", [book, book_on_loop])
def test_lost_reply_to_a_commit_is_no_rejection(postgres_database, write):
    url = make_url(postgres_database)
    with outside_engine(postgres_database) as engine, engine.begin() as connection:
        connection.execute(text("CREATE TABLE booking (seat INT PRIMARY KEY)"))

    with losing_the_commits_reply(url) as lossy:
        lost = error_of(write, lossy)
    duplicate = error_of(write, url)

    assert outcome_of(lost, DBAPIError) == "unknown"
    assert "Duplicate entry" in str(duplicate)
    assert outcome_of(duplicate, DBAPIError) == "rejected"

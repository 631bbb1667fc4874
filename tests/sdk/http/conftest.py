"""The loopback servers, HTTP client and database of these tests."""

import socket
from threading import Thread

import httpx
import pytest
from sqlalchemy import create_engine, text

from tests.sdk.http.api import Api
from tests.sdk.http.caller import TLS
from tests.support.barrier.fixtures import sqlite_url

__all__ = ["sqlite_url"]


@pytest.fixture(scope="package")
def server():
    with Api() as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def api(server):
    yield server
    server.released.set()
    server.reset()


@pytest.fixture
def closed_url():
    """A port that is bound but refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


@pytest.fixture
def client(api):
    with httpx.Client(base_url=api.url, verify=TLS, trust_env=False) as client:
        yield client


@pytest.fixture
def engine(sqlite_url):
    engine = create_engine(sqlite_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE notes (id int)"))
    yield engine
    engine.dispose()

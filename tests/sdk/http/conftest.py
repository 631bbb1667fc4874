"""The loopback servers of these tests."""

import socket
from threading import Thread

import pytest

from tests.sdk.http.api import Api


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

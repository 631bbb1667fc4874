"""Provides an empty fleet."""

import tempfile

import pytest

from tests.support.restores.fleet import running_fleet


@pytest.fixture
async def empty_fleet(postgres_ledger, tmp_path, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp") as sockets:  # `tmp_path` is too long for the path of a socket.
        monkeypatch.setenv("AMENDS_SOCKET_DIR", sockets)
        async with running_fleet(postgres_ledger, tmp_path) as fleet:
            yield fleet

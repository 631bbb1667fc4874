"""Fixtures for embedded mode."""

import os
import tempfile

import pytest

from tests.sdk.embedded import shop


@pytest.fixture(autouse=True)
def sockets(monkeypatch):
    """A socket directory for this test. `tmp_path` is too long for one."""
    for name in [name for name in os.environ if name.startswith(("AMENDS_", "OTEL_"))]:
        monkeypatch.delenv(name)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        monkeypatch.setenv("AMENDS_SOCKET_DIR", directory)
        shop.calls.clear()
        yield directory


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/sagas.db"

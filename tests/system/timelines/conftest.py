"""Fixtures of the timeline tests."""

from __future__ import annotations

import pytest

from tests.support.participant.transports import force_transport
from tests.support.scenarios.logs import no_traceback
from tests.support.timelines.databases import sqlite_ledger

__all__ = ["no_traceback"]


@pytest.fixture(params=["sqlite-stream", pytest.param("postgresql-unary", marks=pytest.mark.slow)])
def ledger_url(request, tmp_path, monkeypatch):
    """The URL of an empty ledger. The two runs cover both databases and both transports, which are independent."""
    database, transport = request.param.split("-")
    force_transport(monkeypatch, transport)
    return sqlite_ledger(tmp_path) if database == "sqlite" else request.getfixturevalue("postgres_ledger")

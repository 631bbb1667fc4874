"""Fixtures of the timeline tests."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.participant.transports import force_transport
from tests.support.scenarios.logs import no_traceback
from tests.support.scenarios.shared import borrow_on, shared_coordinators
from tests.support.timelines.databases import sqlite_ledger
from tests.support.timelines.stage import shared_stage

__all__ = ["no_traceback", "shared_coordinators"]


@pytest.fixture(params=["sqlite-stream", pytest.param("postgresql-unary", marks=pytest.mark.slow)])
def database(request, monkeypatch):
    """The ledger's database. The two runs cover both databases and both transports, which are independent."""
    name, transport = request.param.split("-")
    force_transport(monkeypatch, transport)
    return name


@pytest.fixture
def ledger_url(request, database, tmp_path):
    """The URL of an empty ledger."""
    return sqlite_ledger(tmp_path) if database == "sqlite" else request.getfixturevalue("postgres_ledger")


@pytest.fixture
def new_stage(request, database, tmp_path):
    """Opens a stage on a coordinator that the module shares."""
    return partial(shared_stage, borrow_on(database, request), tmp_path)

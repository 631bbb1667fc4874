"""Fixtures of the scenario tests."""

from __future__ import annotations

from tests.support.barrier.fixtures import barred_postgres, empty_postgres, rig, sqlite_url
from tests.support.scenarios.logs import no_traceback
from tests.support.scenarios.shared import on_each_database, on_sqlite, shared_coordinators
from tests.support.timelines.databases import ledger_url

__all__ = [
    "barred_postgres",
    "empty_postgres",
    "ledger_url",
    "no_traceback",
    "on_each_database",
    "on_sqlite",
    "rig",
    "shared_coordinators",
    "sqlite_url",
]

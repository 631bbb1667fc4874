"""Runs every test in this folder once per adapter."""

from __future__ import annotations

from collections.abc import AsyncIterator

import psycopg
import pytest
import pytest_asyncio

from amends_coordinator.ports.ledger import Ledger
from tests.support.ledger.rigs import MemoryRig, PostgresRig, Rig, SqliteRig, opened

ADAPTERS = ("memory", "sqlite", "postgresql")


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.repeat_tier("slow"))


@pytest.fixture(autouse=True)
def forbid_pipelines(monkeypatch: pytest.MonkeyPatch) -> None:
    """L1: a node that froze within one of these would keep its locks, because no server timeout runs there."""
    monkeypatch.delattr(psycopg.Cursor, "executemany")
    monkeypatch.delattr(psycopg.Connection, "pipeline")


@pytest.fixture(params=ADAPTERS)
def rig(request: pytest.FixtureRequest) -> Rig:
    match request.param:
        case "memory":
            return MemoryRig()
        case "sqlite":
            return SqliteRig(request.getfixturevalue("tmp_path"))
        case _:
            return PostgresRig(request.getfixturevalue("postgres_ledger"))


@pytest_asyncio.fixture
async def ledger(rig: Rig) -> AsyncIterator[Ledger]:
    ledger = await opened(rig)
    yield ledger
    await ledger.close()

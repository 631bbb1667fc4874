"""Closes the SQLAlchemy engines of tests, with all their connections."""

from __future__ import annotations

from sqlalchemy import Engine, QueuePool
from sqlalchemy.ext.asyncio import AsyncEngine

from tests.support.waiting import eventually


async def closed(engine: Engine | AsyncEngine) -> None:
    """Dispose of an engine once all its connections are checked in.

    A handler that outlives its server, or a cancelled session, returns its connection late. A disposed engine would
    never close it, and the ResourceWarning would fail an unrelated test.
    """
    pool = engine.pool
    if isinstance(pool, QueuePool):  # Before 2.0.38, SQLAlchemy does not pool aiosqlite's connections.
        await eventually(lambda: pool.checkedout() == 0, what="all connections are given back")
    if isinstance(engine, AsyncEngine):
        await engine.dispose()
    else:
        engine.dispose()

"""Creates the SQLite files of tests, and closes their SQLAlchemy engines with all connections."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path

from sqlalchemy import Engine, QueuePool, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine

from tests.support.waiting import eventually


def sqlite_file(path: Path, create_tables: Callable[[Engine], None]) -> str:
    """Return the URL of a new SQLite file with empty tables. It is a copy, because each CREATE waits for the disk."""
    path.write_bytes(_template(create_tables))
    return f"sqlite:///{path}"


@cache
def _template(create_tables: Callable[[Engine], None]) -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "template.sqlite3"
        engine = create_engine(f"sqlite:///{path}")
        create_tables(engine)
        engine.dispose()
        return path.read_bytes()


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

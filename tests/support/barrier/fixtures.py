"""Fixtures for databases with the barrier's tables."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from sqlalchemy import text

from tests.support.barrier.stage import Rig, Stage, make_tables, rig_at, staged
from tests.support.combinations import combinations
from tests.support.engines import outside_engine, sqlite_file
from tests.support.postgres import PostgresServer

RIGS = combinations(
    ("sqlite-async", "sqlite-plain", "sqlite-django", "postgresql-async", "postgresql-plain", "postgresql-django"),
    short=("sqlite-plain", "postgresql-async"),
)


@pytest.fixture(scope="session")
def barred_postgres(postgres: PostgresServer) -> Iterator[str]:
    """The URL of a database with the tables."""
    url = postgres.url(postgres.create_database()).replace("postgresql:", "postgresql+psycopg:")
    with outside_engine(url) as engine:
        make_tables(engine)
        yield url


@pytest.fixture
def empty_postgres(barred_postgres: str) -> Iterator[str]:
    """The same, emptied after the test."""
    yield barred_postgres
    with outside_engine(barred_postgres) as engine, engine.begin() as connection:
        connection.execute(text("DELETE FROM amends_barrier; DELETE FROM amends_barrier_horizon; DELETE FROM effect"))


@pytest.fixture
def sqlite_url(tmp_path: Path) -> str:
    """The URL of a file with the tables."""
    return sqlite_file(tmp_path / "barred.sqlite3", make_tables)


@pytest_asyncio.fixture(params=RIGS)
async def rig(request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    """A database with its tables, empty, and one kind of session or Django."""
    name: str = request.param
    url: str = request.getfixturevalue("empty_postgres" if name.startswith("postgresql") else "sqlite_url")
    if name.endswith("django"):
        from tests.support.barrier.django_rig import django_rig_at

        opened = django_rig_at(url)
    else:
        opened = rig_at(url, plain=name.endswith("plain"))
    async with opened as rig:
        yield rig


@pytest_asyncio.fixture
async def stage(rig: Rig) -> AsyncIterator[Stage]:
    """A running participant on that database. Each database and each session kind meets both transports."""
    async with staged(rig, streamed=rig.plain != rig.on_postgres) as stage:
        yield stage

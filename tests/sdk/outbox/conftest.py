"""Every test of this folder that asks for a rig runs on each database; with each kind of session on both by
`make conformance`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.sdk.outbox.rigs import KINDS, Rig, rig_for
from tests.support.postgres import PostgresServer


@pytest.fixture(scope="session")
def shared_database(postgres: PostgresServer) -> str:
    """A database on PostgreSQL for all tests of this folder, which leave its tables as they are."""
    return postgres.url(postgres.create_database()).replace("postgresql:", "postgresql+psycopg:")


@pytest_asyncio.fixture(params=KINDS)
async def rig(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Rig]:
    """A participant's database with an empty outbox."""
    async with rig_for(request, tmp_path) as rig:
        yield rig

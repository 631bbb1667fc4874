"""Runs every test on both databases. `make conformance` also crosses them with both session kinds."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest_asyncio

from tests.support.barrier.fixtures import barred_postgres, empty_postgres, rig, sqlite_url
from tests.support.barrier.stage import Rig, Stage, staged

__all__ = ["barred_postgres", "empty_postgres", "rig", "sqlite_url"]


@pytest_asyncio.fixture
async def stage(rig: Rig) -> AsyncIterator[Stage]:
    """A running participant on that database. Each database and each session kind meets both transports."""
    async with staged(rig, streamed=rig.plain != rig.on_postgres) as stage:
        yield stage

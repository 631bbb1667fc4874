"""Runs every test on both databases. `make test-all` also crosses them with both session kinds and Django."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.barrier.fixtures import barred_postgres, empty_postgres, rig, sqlite_url
from tests.support.barrier.stage import Rig, Stage, staged

__all__ = ["barred_postgres", "empty_postgres", "rig", "sqlite_url"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Drop the Django cases of tests that use SQLAlchemy's own features. test_django.py has their counterparts."""
    items[:] = [each for each in items if not (each.get_closest_marker("sqlalchemy") and "django" in each.name)]


@pytest_asyncio.fixture
async def stage(rig: Rig) -> AsyncIterator[Stage]:
    """A running participant on that database. Each database and each session kind meets both transports."""
    async with staged(rig, streamed=rig.plain != rig.on_postgres) as stage:
        yield stage

"""Runs every test on both databases. `make test-all` also crosses them with both session kinds and Django."""

from __future__ import annotations

import pytest

from tests.support.barrier.fixtures import barred_postgres, database, empty_postgres, participant, sqlite_url

__all__ = ["barred_postgres", "database", "empty_postgres", "participant", "sqlite_url"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Drop the Django cases of tests that use SQLAlchemy's own features. tests/sdk/django has their counterparts."""
    items[:] = [each for each in items if not (each.get_closest_marker("sqlalchemy") and "django" in each.name)]

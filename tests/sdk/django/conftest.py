"""The barrier's databases and participant."""

from tests.support.barrier.fixtures import barred_postgres, empty_postgres, participant, sqlite_url

__all__ = ["barred_postgres", "empty_postgres", "participant", "sqlite_url"]

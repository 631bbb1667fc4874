"""The barrier says which SQLite it needs."""

import sqlite3

from amends._storage.barrier.errors import BarrierUseError, translate_driver_error


def test_sqlite_without_on_conflict_is_named_as_too_old():
    refusal = sqlite3.OperationalError('near "ON": syntax error')  # the answer of SQLite 3.23.1 to a claim
    error = translate_driver_error(refusal, create_tables="create them")
    assert isinstance(error, BarrierUseError)
    assert "needs SQLite 3.24 or newer" in str(error)

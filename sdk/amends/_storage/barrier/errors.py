"""The barrier's exceptions, and the driver errors that they stand for."""

from __future__ import annotations

import logging

from amends.errors import AmendsError
from amends.participant._guards import UndecidedError as UndecidedError  # noqa: PLC0414 - re-exported
from amends.participant.errors import TryLater

log = logging.getLogger("amends.barrier")

UNDEFINED_TABLE = "42P01"
READ_ONLY_TRANSACTION = "25006"
CONFLICTS = frozenset({"55P03", "40001", "40P01"})  # lock timeout, serialization failure, deadlock
PREPARED_STATEMENT_ERRORS = frozenset({"42P05", "26000"})  # already exists, does not exist
SQLITE_BUSY = 5


class BarrierUseError(AmendsError):
    """The barrier was used incorrectly; the message says what to change. In a handler, the outcome is unknown."""


def sqlstate_of(driver: BaseException | None) -> str | None:
    """Return the SQLSTATE of a PostgreSQL driver's error."""
    return getattr(driver, "sqlstate", None) or getattr(driver, "pgcode", None)


def translate_driver_error(driver: BaseException | None, *, create_tables: str) -> BaseException | None:
    """Return what a driver's error means before the call has done any work. `create_tables` says how to do that."""
    sqlstate = sqlstate_of(driver)
    if sqlstate == UNDEFINED_TABLE or "no such table: amends_barrier" in str(driver):
        return BarrierUseError(f"this database has no table amends_barrier or amends_barrier_horizon: {create_tables}")
    if sqlstate in PREPARED_STATEMENT_ERRORS:
        return BarrierUseError(
            "the driver's prepared statements do not work through this connection pooler: set max_prepared_statements "
            "in PgBouncer 1.21 or later, or disable them (psycopg: connect with prepare_threshold=None)"
        )
    if sqlstate == READ_ONLY_TRANSACTION:  # a standby, as during a failover
        return TryLater("the participant's database is read-only")
    if sqlstate in CONFLICTS:
        return UndecidedError(
            "a copy of this call is running or has just finished, so this call did not run; retry later"
        )
    if getattr(driver, "sqlite_errorcode", 0) & 0xFF == SQLITE_BUSY:
        return UndecidedError("another writer holds the database, so this call did not run; retry later")
    return None


def unreachable(error: Exception) -> TryLater:
    """Log a connection error, and return the refusal to raise."""
    log.warning("refused a call because the database can't be reached: %r", error)
    return TryLater("the participant's database can't be reached")

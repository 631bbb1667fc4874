"""Ties a saga's start to its work when the application catches a deadlock on MySQL.

InnoDB rolls back the whole transaction at a deadlock, and the next statement begins another. Django notices that only
after a failed write of the ORM. A later start would then commit without the earlier work, and later work would commit
without an earlier start.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

from django.db import Error, transaction
from django.db.backends.signals import connection_created

from amends._storage.barrier.errors import sqlstate_of
from amends._storage.dialects import DIALECTS
from amends._storage.outbox.errors import OutboxUseError
from amends._storage.outbox.store import wake_relays
from amends.django._transactions import execute

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.backends.base.base import BaseDatabaseWrapper

T = TypeVar("T")

_ROLLED_BACK: WeakSet[BaseDatabaseWrapper] = WeakSet()
"""An entry holds while its connection has `errors_occurred`, which Django resets at each commit and rollback."""


def check_not_rolled_back(connection: BaseDatabaseWrapper) -> None:
    """Raise `OutboxUseError` if the database has rolled back a transaction that Django takes to be open."""
    if connection.errors_occurred and connection in _ROLLED_BACK:
        raise OutboxUseError(
            "The database has rolled back the work of this start, as it does after a deadlock. Let that error leave "
            "the transaction, and repeat the whole transaction."
        )


def note_start(connection: BaseDatabaseWrapper) -> None:
    """Wake the relays after the commit. Until then, that hook also shows that the transaction has a start."""
    if not _has_start(connection):
        with transaction.atomic(connection.alias, savepoint=False):  # `on_commit` needs a block if autocommit is off.
            connection.on_commit(wake_relays)


def _has_start(connection: BaseDatabaseWrapper) -> bool:
    return any(hook is wake_relays for _savepoints, hook, *_ in connection.run_on_commit)


def _on_statement(run: Callable[..., T], sql: Any, params: Any, many: bool, context: Any) -> T:
    connection = context["connection"]
    if not connection.errors_occurred:
        _ROLLED_BACK.discard(connection)

    try:
        return run(sql, params, many, context)
    except Error as error:
        sqlstates = [sqlstate_of(error.__cause__)]
        if not connection.autocommit and DIALECTS["mysql"].has_rolled_back(partial(execute, connection), sqlstates):
            _ROLLED_BACK.add(connection)
            connection.needs_rollback |= _has_start(connection)
        raise


def _on_connection(connection: BaseDatabaseWrapper, **_: Any) -> None:
    if connection.vendor == "mysql" and _on_statement not in connection.execute_wrappers:
        # `execute_wrapper()` removes the last entry, and one of the application's may be installed now.
        connection.execute_wrappers.insert(0, _on_statement)


connection_created.connect(_on_connection)

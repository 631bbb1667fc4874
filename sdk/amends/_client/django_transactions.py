"""Keeps a blocking wait for a saga from deadlocking with the caller's Django transaction."""

import logging
from functools import partial

lazy from django.db import connections

from amends._client.django_pools import django_databases
from amends._client.loop_thread import EMBEDDED_NODES
from amends._warnings.emitting import emit
from amends._warnings.entries.databases import WAIT_IN_TRANSACTION
from amends.errors import EmbeddedError


def check_django_transactions() -> None:
    """Refuse or warn of a wait for a saga whose steps may wait for the caller's own Django transaction.

    SQLite has one writer, so no embedded step can write while this thread's transaction is open. On PostgreSQL, only a
    step that needs one of its locks waits.
    """
    if not django_databases():
        return
    for connection in connections.all(initialized_only=True):
        has_row_locks = connection.vendor in {"postgresql", "mysql"}
        if has_row_locks and connection.connection is not None and not connection.autocommit:
            logger = logging.getLogger(WAIT_IN_TRANSACTION.logger)
            emit(WAIT_IN_TRANSACTION(connection.alias), log=partial(logger.warning, stack_info=True))
        if EMBEDDED_NODES and connection.vendor == "sqlite" and connection.in_atomic_block:
            raise EmbeddedError(
                f"cannot wait for a saga inside a transaction on the SQLite database {connection.alias!r}, because its "
                "steps would wait for that transaction. Wait after the block, or use amends.django.start_saga. Under "
                "ATOMIC_REQUESTS add @transaction.non_atomic_requests, and in a test use TransactionTestCase"
            )

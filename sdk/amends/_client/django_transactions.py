"""Refuses a wait for a saga whose steps would wait for the caller's own Django transaction."""

from __future__ import annotations

import sys

from amends._client.loop_thread import EMBEDDED_NODES
from amends.errors import EmbeddedError


def refuse_sqlite_transaction() -> None:
    """SQLite has one writer, so no embedded step can write while this thread's transaction is open."""
    if not EMBEDDED_NODES or "django.db" not in sys.modules:
        return
    from django.conf import settings
    from django.db import connections

    for connection in connections.all(initialized_only=True) if settings.configured else ():
        if connection.vendor == "sqlite" and connection.in_atomic_block:
            raise EmbeddedError(
                f"cannot wait for a saga inside a transaction on the SQLite database {connection.alias!r}, because its "
                "steps would wait for that transaction. Wait after the block, or use amends.django.start_saga. Under "
                "ATOMIC_REQUESTS add @transaction.non_atomic_requests, and in a test use TransactionTestCase"
            )

"""Sends several statements in one round trip, using libpq's pipeline mode.

psycopg's own `pipeline()` flushes each statement separately. A client that froze before the final Sync message would
then hold locks in a state that no server timeout covers. Here the last statement's Execute is buffered with the Sync.
"""

from __future__ import annotations

import select
from typing import TYPE_CHECKING

from psycopg import OperationalError
from psycopg.pq import ConnStatus, ExecStatus

if TYPE_CHECKING:
    from collections.abc import Sequence

    from psycopg.pq.abc import PGconn, PGresult


def execute(
    connection: PGconn, statements: Sequence[tuple[str, Sequence[bytes]]], prepared: dict[str, bytes] | None
) -> PGresult:
    """Run statements with text parameters, and return the last result. After an error, the server skips the rest.

    Args:
        connection: An idle connection.
        statements: Each statement with its parameters.
        prepared: The names of the connection's prepared statements, which this call extends. None prepares nothing.

    Raises:
        OperationalError: The connection failed and must be closed.
    """
    connection.enter_pipeline_mode()
    for statement, parameters in statements:
        if prepared is None:
            connection.send_query_params(statement.encode(), parameters)
            continue
        if statement not in prepared:
            prepared[statement] = b"amends_%d" % len(prepared)
            connection.send_prepare(prepared[statement], statement.encode())
        connection.send_query_prepared(prepared[statement], parameters)
    connection.pipeline_sync()
    while connection.flush():
        _wait(connection, select.POLLIN | select.POLLOUT)
    results: list[PGresult] = []
    while not results or results[-1].status != ExecStatus.PIPELINE_SYNC:
        if connection.status != ConnStatus.OK:
            raise OperationalError("the connection was closed")
        if connection.is_busy():
            _wait(connection, select.POLLIN)
        elif (result := connection.get_result()) is not None:
            results.append(result)
    connection.exit_pipeline_mode()
    return results[-2]


def _wait(connection: PGconn, events: int) -> None:
    """Block without a timeout. The writer's watchdog shuts an unresponsive socket down."""
    poll = select.poll()
    poll.register(connection.socket, events)
    poll.poll()
    connection.consume_input()

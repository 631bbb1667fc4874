"""Tracks whether a rollback of the barrier's transaction would undo all of a call's work.

`@service.transaction` declares that it would. An attempt loses that coverage when it commits, or writes through
`amends.http.send` or another connection of SQLAlchemy or Django. A thread that lacks the call's context is not seen.
"""

from __future__ import annotations

from amends._inference import database_writes
from amends._storage.barrier.errors import warn_once
from amends.participant.context import CallState, current_step_or_none


def watch_other_connections(state: CallState, connection: object) -> None:
    """Watch the call's statements from now on. `connection` is the barrier's own."""
    state.barrier_connection = connection
    database_writes.observe_statements(_on_statement)


def _on_statement(connection: object, sql: str) -> None:
    step = current_step_or_none()
    if step is None or step.state.barrier_connection is None:
        return
    state = step.state
    if connection is state.barrier_connection:
        if not state.answered and database_writes.is_commit(sql):
            state.is_covered = False
    elif database_writes.is_write(sql):
        state.is_covered = False
        if state.warns_of_other_writes and state.served is not None:
            warn_once(
                f"{state.served.method} wrote through another connection than the barrier's. That write can repeat "
                "in a retry, or remain after a rollback. Use the step's session, and give the work of another "
                "database its own step. A get_bind() must send UPDATE statements where it sends a flush"
            )

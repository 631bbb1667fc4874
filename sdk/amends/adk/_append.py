"""Stores an event beside ADK's runner, which may be storing a parallel agent's event at the same time."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from google.adk.errors import StaleSessionError
from google.adk.sessions.sqlite_session_service import SqliteSessionService

if TYPE_CHECKING:
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

MAX_ATTEMPTS = 20


async def append_event(ctx: InvocationContext, event: Event) -> None:
    """Append an event without making the runner's own write fail.

    `SqliteSessionService` has no lock. It moves a session's `last_update_time` only after its commit, and takes a write
    in between for another process's. So the time moves first here, and this write is the one that loses and retries.
    """
    service, session = ctx.session_service, ctx.session
    if not isinstance(service, SqliteSessionService):
        await service.append_event(session, event)
        return
    for attempts_left in reversed(range(MAX_ATTEMPTS)):
        copy, before = session.model_copy(update={"events": [], "state": {}}), session.last_update_time
        session.last_update_time = event.timestamp = max(time.time(), before)
        try:
            await service.append_event(copy, event)
        except Exception as error:
            if session.last_update_time == event.timestamp:
                session.last_update_time = before
            if not (attempts_left and isinstance(error, StaleSessionError)):
                raise
        else:
            return

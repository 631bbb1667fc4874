"""Stores an event beside ADK's runner, which may be storing a parallel agent's event at the same time."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from google.adk.sessions.sqlite_session_service import SqliteSessionService

if TYPE_CHECKING:
    from google.adk.events import Event
    from google.adk.sessions import BaseSessionService, Session


class _Serialized:
    """Replaces a service's `append_event`, and lets one write at a time use each `Session` object."""

    def __init__(self, service: BaseSessionService) -> None:
        self._append, self._locks = service.append_event, WeakValueDictionary[int, asyncio.Lock]()
        self._writers: set[object] = set()

    async def __call__(self, session: Session, event: Event) -> Event:
        if (writer := (asyncio.current_task(), id(session))) in self._writers:  # A subclass retries or adds an event.
            return await self._append(session, event)
        async with self._locks.setdefault(id(session), asyncio.Lock()):
            self._writers.add(writer)
            try:
                return await self._append(session, event)
            finally:
                self._writers.remove(writer)


def serialize_appends(service: BaseSessionService) -> None:
    """Give a `SqliteSessionService` the lock that `DatabaseSessionService` has.

    It moves a session's `last_update_time` only after its commit, and takes a write in between for another process's.
    """
    if isinstance(service, SqliteSessionService) and not isinstance(vars(service).get("append_event"), _Serialized):
        vars(service)["append_event"] = _Serialized(service)


async def append_event(service: BaseSessionService, session: Session, event: Event) -> None:
    """Finish the write even if the caller is cancelled. A session that misses its own commit is stale for good."""
    write = asyncio.create_task(service.append_event(session, event), name="amends-adk-append")
    try:
        await asyncio.shield(write)
    except asyncio.CancelledError:
        await asyncio.gather(write, return_exceptions=True)
        raise

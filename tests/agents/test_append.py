"""The sequence stores an event while ADK's runner stores those of a parallel agent."""

import asyncio
from types import SimpleNamespace

import pytest
from google.adk.errors import StaleSessionError
from google.adk.events import Event
from google.adk.sessions.sqlite_session_service import SqliteSessionService

from amends.adk._append import append_event

IDS = {"app_name": "app", "user_id": "u", "session_id": "s"}


class SlowToReturn(SqliteSessionService):
    """Lets the runner write between the commit of the sequence's event and the update of its session."""

    during = None

    async def append_event(self, session, event):
        stored = await super().append_event(session.model_copy(), event)
        if event.author == "sequence" and self.during:
            await asyncio.create_task(self.during())
        session.last_update_time = event.timestamp
        return stored


async def test_write_of_the_runner_is_not_taken_for_a_conflict(tmp_path):
    service = SlowToReturn(str(tmp_path / "sessions.db"))
    session = await service.create_session(**IDS)
    service.during = lambda: service.append_event(session, Event(author="beside"))
    await append_event(SimpleNamespace(session_service=service, session=session), Event(author="sequence"))
    await service.append_event(session, Event(author="next"))
    assert [each.author for each in (await service.get_session(**IDS)).events] == ["sequence", "beside", "next"]


async def test_write_of_another_process_is_still_a_conflict(tmp_path):
    service = SqliteSessionService(str(tmp_path / "sessions.db"))
    session = await service.create_session(**IDS)
    await service.append_event(await service.get_session(**IDS), Event(author="other"))
    with pytest.raises(StaleSessionError):
        await append_event(SimpleNamespace(session_service=service, session=session), Event(author="sequence"))
    with pytest.raises(StaleSessionError):
        await service.append_event(session, Event(author="next"))

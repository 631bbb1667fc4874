"""The sequence stores an event while ADK's runner stores those of a parallel agent."""

import asyncio

import pytest
from google.adk.errors import StaleSessionError
from google.adk.events import Event
from google.adk.sessions.sqlite_session_service import SqliteSessionService

from amends.adk._internals import serialize_appends
from amends.adk._run import append_event

IDS = {"app_name": "app", "user_id": "u", "session_id": "s"}


class SlowToReturn(SqliteSessionService):
    """Calls `during` between a commit and the update of the session."""

    during = None

    async def append_event(self, session, event):
        stored = await super().append_event(session.model_copy(), event)
        if during := vars(self).pop("during", None):
            during()
            await self.get_session(**IDS)
        session.last_update_time = event.timestamp
        return stored


@pytest.fixture
def service(tmp_path):
    serialize_appends(service := SlowToReturn(str(tmp_path / "sessions.db")))
    return service


async def test_concurrent_writes_are_no_conflict(service):
    session = await service.create_session(**IDS)
    events = [Event(author=f"a{number}") for number in range(8)]
    await asyncio.gather(*(service.append_event(session=session, event=each) for each in events))
    assert len((await service.get_session(**IDS)).events) == len(events)


async def test_cancelled_write_leaves_the_session_usable(service):
    session = await service.create_session(**IDS)
    write = asyncio.create_task(append_event(service, session, Event(author="sequence")))
    service.during = write.cancel
    with pytest.raises(asyncio.CancelledError):
        await write
    await service.append_event(session, Event(author="next"))
    assert [each.author for each in (await service.get_session(**IDS)).events] == ["sequence", "next"]


async def test_write_of_another_process_is_still_a_conflict(service):
    session = await service.create_session(**IDS)
    await service.append_event(await service.get_session(**IDS), Event(author="other"))
    with pytest.raises(StaleSessionError):
        await append_event(service, session, Event(author="sequence"))


async def test_write_inside_a_write_does_not_wait_for_the_lock(tmp_path):
    class Audited(SqliteSessionService):
        async def append_event(self, session, event):
            if event.author != "audit":
                await self.append_event(session, Event(author="audit", timestamp=event.timestamp))
            return await super().append_event(session, event)

    serialize_appends(service := Audited(str(tmp_path / "sessions.db")))
    session = await service.create_session(**IDS)
    await asyncio.wait_for(service.append_event(session, Event(author="agent")), 10)
    assert [each.author for each in session.events] == ["audit", "agent"]

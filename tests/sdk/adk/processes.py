"""Runs ADK apps in processes that a test can kill, against a real coordinator on virtual time."""

import asyncio
from contextlib import aclosing, suppress

from google.adk.apps import App, ResumabilityConfig
from google.adk.errors import StaleSessionError
from google.adk.runners import Runner
from google.adk.sessions import InMemorySessionService
from google.genai import types

from amends import ClientClosedError, SagaClient
from amends._client.rpc.transport import Transport

CONFIRMATION = "adk_request_confirmation"
ADK_WARNINGS = r".*(Agent is deprecated|`plugins` argument is deprecated|\[EXPERIMENTAL\])"


class KillableTransport(Transport):
    dead = False
    lag_s = 0
    """The virtual time that each request takes to reach the coordinator."""

    async def call_once(self, *arguments, **options):
        if self.lag_s:
            await asyncio.sleep(self.lag_s)
        if self.dead:
            raise ClientClosedError("the process is dead")
        return await super().call_once(*arguments, **options)


class KillableSessions(InMemorySessionService):
    """A process's view of a session store. Like a database, it keeps only what JSON can hold, and has one writer."""

    dead = False

    def __init__(self, store):
        super().__init__()
        self.sessions = store
        self.user_state = store.setdefault("user state", {})
        self.seen = {}
        """How many events each session had when this process first read it or last wrote to it."""

    async def get_session(self, *, app_name, user_id, session_id, config=None):
        if stored := self.sessions.get(app_name, {}).get(user_id, {}).get(session_id):
            self.seen.setdefault(session_id, len(stored.events))
        return await super().get_session(app_name=app_name, user_id=user_id, session_id=session_id, config=config)

    async def append_event(self, session, event):
        if self.dead:
            raise ConnectionError("the process is dead")
        events = self.sessions[session.app_name][session.user_id][session.id].events
        if self.seen.get(session.id, len(events)) != len(events):
            raise StaleSessionError("another process has written to the session")
        stored = await super().append_event(session, event)
        self.seen[session.id] = len(events)
        if not event.partial:
            events[-1] = type(event).model_validate_json(events[-1].model_dump_json(exclude_none=True))
        return stored


class Process:
    """One run of an app. After `kill`, nothing that it does reaches the coordinator or the session."""

    def __init__(self, rehearsal, store, lag_s=0):
        self.client = SagaClient("rehearsal:1")
        self.sessions = KillableSessions(store)
        self.task = None
        self._transport = KillableTransport("rehearsal:1", rehearsal.client._timeouts, channel=rehearsal.channel)
        self.client._transport = self._transport
        self._transport.lag_s = lag_s

    @property
    def dead(self):
        return self.sessions.dead

    def kill(self):
        self._transport.dead = self.sessions.dead = True
        self.task.cancel()

    def runner(self, root, resumable, plugins=()):
        config = ResumabilityConfig(is_resumable=resumable)
        app = App(name="app", root_agent=root, resumability_config=config, plugins=list(plugins))
        return Runner(app=app, session_service=self.sessions, auto_create_session=True)

    async def consume(self, events, on_event):
        """Read events until `on_event` returns true, the run ends or the process is killed."""

        async def read():
            async with aclosing(events):
                async for event in events:
                    if on_event(event):
                        break
                    await asyncio.sleep(0)

        self.task = asyncio.create_task(read())
        await asyncio.wait([self.task])
        if self.dead:
            with suppress(asyncio.CancelledError, Exception):
                self.task.result()
        else:
            self.task.result()
        self._transport.notices.close()


def stored_session(store):
    return store["app"]["u"]["s"]


def questions_in(events):
    """Return the function calls that ask the user for something, once each."""
    calls = ((call, event) for event in events for call in event.get_function_calls())
    return list({call.id: call for call, event in calls if call.id in (event.long_running_tool_ids or ())}.values())


def answer(question, confirmed=True):
    response = {"confirmed": confirmed} if question.name == CONFIRMATION else {"ok": True}
    if question.name == "adk_request_credential":
        response = {**question.args["authConfig"], "exchangedAuthCredential": {"authType": "apiKey", "apiKey": "key"}}
    return types.Part(function_response=types.FunctionResponse(id=question.id, name=question.name, response=response))

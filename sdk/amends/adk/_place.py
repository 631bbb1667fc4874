"""Where a sequence runs in an app, which decides the saga that it continues and whether ADK can resume it."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import dropwhile
from typing import TYPE_CHECKING

from amends._client.effect import CLEANUP_TIMEOUT_S
from amends.adk._history import (
    STATE_KEYS,
    USER,
    History,
    Record,
    active_events,
    ancestors,
    descendants,
    is_within,
    records,
)
from amends.adk._resume import stored_events
from amends.adk._steps import digest, slug

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

    from amends._client.open_saga import OpenSaga


class Place:
    """A sequence in one invocation.

    ADK has two ways to run agents. If the app's root is a `Workflow` or an `LlmAgent`, it runs nodes, and a sequence is
    a node or runs inside one. Any other root calls its sub-agents directly.

    Attributes:
        is_node: Whether the sequence is itself a node.
        records: The sagas that the sequence has begun at this place.
        known: The ids of events that this run has read or written.
    """

    def __init__(self, sequence: BaseAgent, ctx: InvocationContext) -> None:
        self._sequence, self._ctx = sequence, ctx
        nodes = [each.partition("@")[0] for each in ctx.node_path.split("/")] if ctx.node_path else []
        self._node = next((each for each in (sequence, *ancestors(sequence)) if [each.name] == nodes[-1:]), None)
        self.is_node = self._node is sequence
        # Behind a transfer, ADK resumes a node under another path, so only a workflow's paths identify a run.
        self._path = ctx.node_path or "" if nodes[:1] != [sequence.root_agent.name] else ""
        self._active = active_events(ctx.session.events)
        self.records = [each for each in records(self._active, sequence.name) if self._is_here(each.start)]
        self.known = {each.id for each in ctx.session.events}

    @property
    def has_parent(self) -> bool:
        """Whether another agent reads the sequence's events, and starts its next sub-agent unless they pause it."""
        return not self.is_node and self._sequence.parent_agent is not None

    def cannot_pause(self, live: bool) -> str:
        if live:
            return "ADK cannot resume a live session"
        if not self._ctx.is_resumable:
            return "the app is not resumable"
        node = self._node if self._path else self._sequence if self._ctx.node_path else None
        if node is not None and not node.rerun_on_resume:
            return f"the node {node.name} lacks rerun_on_resume=True"
        return ""

    def enter(self) -> Record | None:
        """Return the saga that this run continues or has already ended, or None if it needs a new one."""
        found, ctx = self.records, self._ctx
        if not (ctx.is_resumable or ctx.node_path):  # A retry of the invocation passes the sagas that it committed.
            committed, count = [each for each in found if each.ended and each.is_committed], self._count_entry("")
            if count < len(committed):
                return committed[count]
        if self.is_node or not (ctx.is_resumable or ctx.node_path):
            return found[-1] if found and not self._runs_again(found[-1]) else None
        # A resumed parent calls the sequence again, from its last recorded state or, in a node, from its start.
        parents, since = {each.name for each in ancestors(self._sequence)}, ""
        for number, event in enumerate([] if ctx.node_path else self._active):
            is_parent = event.invocation_id == ctx.invocation_id and event.author in parents
            if is_parent and event.actions.agent_state is not None:
                later = {each.id for each in self._active[number:]}
                found, since = [each for each in found if each.start.id in later], event.id
        count = self._count_entry(since)
        if found and not found[-1].ended:
            return found[-1]
        return found[count] if count < len(found) else None

    def _count_entry(self, since: str) -> int:
        """Return how often this call of the runner has entered the sequence before."""
        key = f"amends:{self._sequence.name}:{self._path}:{self._ctx.branch}:{since}"
        entries = self._ctx.agent_states.setdefault(key, {})
        count: int = entries.get("count", 0)
        entries["count"] = count + 1
        return count

    def new_saga_id(self) -> str:
        ctx, name = self._ctx, self._sequence.name
        earlier = sum(self._is_here(each.start) for each in records(ctx.session.events, name))
        where = [self._path, ctx.branch or ""] if self._path or ctx.branch else []
        identity = digest(ctx.app_name, ctx.user_id, ctx.session.id, ctx.invocation_id, name, earlier, *where)
        return f"{slug(name)}-{identity}"

    def history(self, start: Event) -> History:
        inside = {each.name for each in descendants([self._sequence])}
        outside = {each.name for each in descendants([self._sequence.root_agent])} - inside
        return History(self._ctx.session, start, self._path, {name for name in outside if not self._finds(name)})

    def rewound(self) -> list[str]:
        """Return the open sagas of this sequence that a rewind has removed since it last ran."""
        events, name = self._ctx.session.events, self._sequence.name
        last = next(
            (each for each in reversed(events) if each.author == name or each.actions.rewind_before_invocation_id), None
        )
        if last is None or last.author == name:
            return []
        active = {each.id for each in self._active}
        return [each.saga_id for each in records(events, name) if not each.decision and each.start.id not in active]

    def abandoned(self) -> list[Record]:
        """Return the sagas that earlier invocations left unfinished here, if ADK cannot resume those invocations."""
        found = [] if self._ctx.is_resumable else records(self._active, self._sequence.name)
        earlier = (each for each in found if each.start.invocation_id != self._ctx.invocation_id and not each.ended)
        # Earlier releases had no agents after the outcome.
        return [
            each for each in earlier if STATE_KEYS in (each.start.custom_metadata or {}) and self._is_at(each.start)
        ]

    async def is_superseded(self) -> bool:
        """Return whether another run of this invocation has written to the session, for example a second approval."""
        known, invocation = self.known | {each.id for each in self._ctx.session.events}, self._ctx.invocation_id
        return any(each.invocation_id == invocation and each.id not in known for each in await stored_events(self._ctx))

    @asynccontextmanager
    async def handing_over(self, saga: OpenSaga) -> AsyncGenerator[None]:
        """Leave the saga to a run that has superseded this one. ADK then stops this one, as a caller would."""
        try:
            yield
        except (GeneratorExit, asyncio.CancelledError):
            with suppress(Exception):  # If the session cannot be read, the saga rolls back.
                async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                    if await self.is_superseded():
                        saga.detach()
            raise

    def is_cut(self, record: Record) -> bool:
        """Return whether a rewind has removed some of a run's events, and left its start."""
        events = self._ctx.session.events
        active = {each.id for each in active_events(events)}
        start = next(number for number, each in enumerate(events) if each.id == record.start.id)
        return any(each.invocation_id == self._ctx.invocation_id and each.id not in active for each in events[start:])

    def _runs_again(self, last: Record) -> bool:
        """Return whether a workflow retries the node or a loop repeats the agent, and no late answer woke it."""
        if not last.ended or last.decision is None:
            return False
        if self.is_node:
            decision = last.decision.id
            later = dropwhile(lambda each: each.id != decision, self._active)
            is_woken = any(each.author == USER and each.get_function_responses() for each in later)
            return bool(self._path) and not (last.is_committed or is_woken)
        parts = (self._ctx.user_content.parts or []) if self._ctx.user_content else []
        return not any(each.function_response for each in parts)

    def _finds(self, name: str) -> bool:
        return self._sequence.find_agent(name) is not None

    def _is_here(self, start: Event) -> bool:
        return start.invocation_id == self._ctx.invocation_id and self._is_at(start)

    def _is_at(self, start: Event) -> bool:
        ctx = self._ctx
        is_same_node = not self._path or start.node_info.path == self._path
        # Behind a transfer, ADK resumes a node on the branch of its last event.
        is_same_branch = is_within(ctx.branch, start.branch) if ctx.node_path else ctx.branch == start.branch
        return is_same_node and is_same_branch

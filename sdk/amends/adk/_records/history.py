"""Reads what a sequence has done, and what it waits for, from a session's events."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.llm_agent import LlmAgent

from amends.adk._internals import ID_MARK, is_loop, target_id
from amends.adk._records.keys import CLOSED, CONTINUES, REPEATED, RESTORED, TEMPORARY

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from google.adk.events import Event
    from google.adk.sessions import Session
    from google.genai import types

USER = "user"
RUNNING = "running"


def active_events(events: Sequence[Event]) -> list[Event]:
    """Drop the events that `Runner.rewind_async` has undone."""
    first: dict[str, int] = {}
    kept: list[tuple[int, Event]] = []
    for number, event in enumerate(events):
        first.setdefault(event.invocation_id, number)
        if target := event.actions.rewind_before_invocation_id:
            kept = [entry for entry in kept if entry[0] < first.get(target, number)]
        else:
            kept.append((number, event))
    return [event for _, event in kept]


def is_within(path: str | None, parent: str | None, separator: str = ".") -> bool:
    """Return whether a branch or node path is `parent` or lies below it."""
    return not parent or f"{path}{separator}".startswith(f"{parent}{separator}")


def is_parallel(branch: str | None, other: str | None) -> bool:
    return not is_within(branch, other) and not is_within(other, branch)


class Link(BaseAgent):
    """Stands between a sequence and its agents as their `parent_agent`, so that answers reach the sequence.

    ADK's runner gives an answer to the agent that asked, which would then run outside the saga. Only if that agent is
    below one in task mode does the runner start at that one's parent. A link never runs.
    """

    mode: str = "task"


def is_sequence(node: object) -> bool:
    return isinstance(node, BaseAgent) and any(
        isinstance(sub_agent.parent_agent, Link) for sub_agent in node.sub_agents
    )


def ancestors(agent: BaseAgent) -> Iterable[BaseAgent]:
    while (parent := agent.parent_agent) is not None:
        if not isinstance(agent := parent, Link):
            yield agent


def descendants(agents: Iterable[BaseAgent]) -> Iterable[BaseAgent]:
    """Yield the agents and all agents below them."""
    for agent in agents:
        yield agent
        yield from descendants(agent.sub_agents)


def writes(event: Event, key: str) -> bool:
    metadata = event.custom_metadata or {}
    return key in (*event.actions.state_delta, *metadata.get(TEMPORARY, ())) and key not in metadata.get(RESTORED, ())


def text_of(event: Event) -> str:
    parts = (event.content.parts or []) if event.content else []
    return "".join(part.text for part in parts if part.text and not part.thought)


@dataclass(slots=True, eq=False)
class ToolCall:
    """A function call. It is a question if ADK pauses until the user responds to it."""

    event: Event
    call: types.FunctionCall
    responded: bool = False
    request: types.FunctionResponse | None = None
    """The tool's response that requests a confirmation, until ADK has recorded the question."""
    answer: types.FunctionResponse | None = None
    """The user's response to a question. A long-running tool's own response is not one."""
    target: ToolCall | None = None
    """The call for which this question requests a confirmation or a credential."""
    blocked: bool = False
    """Whether the tool has asked for a confirmation or a credential and has not run since."""
    caller: ToolCall | None = None
    """The outermost call that started the sub-agent that made this call."""
    chats: bool = False
    """Whether this call started a task sub-agent that now waits for a message from the user."""

    @property
    def is_question(self) -> bool:
        return self.call.id in (self.event.long_running_tool_ids or ())

    @property
    def is_open(self) -> bool:
        return self.chats or (self.is_question and self.answer is None)

    @property
    def is_unused(self) -> bool:
        """Whether the user has answered, but the tool that asked has not run yet."""
        return self.answer is not None and self.target is not None and self.target.blocked

    @property
    def owner(self) -> str:
        """The name of the agent that the sequence must run again to continue this call."""
        return (self.caller or self).event.author


def tool_calls(events: Sequence[Event]) -> list[ToolCall]:
    """Match calls with their responses. Providers can reuse an id, so a response is for its author's latest call."""
    calls: list[ToolCall] = []
    by_id: dict[str | None, list[ToolCall]] = {}
    for event in events:
        for response in event.get_function_responses():
            _respond(by_id.get(response.id, []), response, event, calls)
        for call in event.get_function_calls():
            calls.append(added := ToolCall(event, call))
            if added.is_question:
                same_branch = [
                    target for target in by_id.get(target_id(call), []) if target.event.branch == event.branch
                ]
                added.target = same_branch[-1] if same_branch else None
            if added.target is not None:
                added.target.blocked = True
                added.target.request = None
            by_id.setdefault(call.id, []).append(added)
    last_in_scope = {event.isolation_scope: event for event in events if event.isolation_scope and event.content}
    for other in calls:
        segments = (other.event.branch or "").split(".")
        callers = (by_id.get(segment.rpartition(ID_MARK)[2]) for segment in segments if ID_MARK in segment)
        other.caller = next((found[-1] for found in callers if found), None)
        if not other.responded and (last := last_in_scope.get(other.call.id or "")):
            other.chats = last.author != USER and not last.get_function_calls() and not last.get_function_responses()
    return calls


def _respond(candidates: list[ToolCall], response: types.FunctionResponse, event: Event, calls: list[ToolCall]) -> None:
    if event.author == USER:  # The user answers only questions. A node reports a task's result under this name too.
        asked = [candidate for candidate in candidates if candidate.is_question or event.node_info.path]
        waiting = [call for call in asked if call.is_question and call.answer is None] or asked
        if waiting and not response.will_continue:
            waiting[-1].responded = True
            waiting[-1].answer = waiting[-1].answer or response
    elif same_branch := [candidate for candidate in candidates if candidate.event.branch == event.branch]:
        own = [call for call in same_branch if call.event.author == event.author]
        found = (own or same_branch)[-1]
        actions = event.actions
        found.responded = True
        found.blocked = response.id in (*actions.requested_tool_confirmations, *actions.requested_auth_configs)
        questions = [call for call in calls if call.target is found]
        found.blocked |= any(question.answer is None for question in questions)
        found.request = response if response.id in actions.requested_tool_confirmations and not questions else None


@dataclass(slots=True)
class Record:
    """The events that a sequence wrote about one saga."""

    saga_id: str
    start: Event
    decision: Event | None = None
    """The event that first reported the outcome."""
    report: Event | None = None
    """The event that last reported it."""
    ended: bool = False

    @property
    def is_committed(self) -> bool:
        return self.decision is not None and self.decision.actions.state_delta["saga_status"] == "committed"


def records(events: Iterable[Event], author: str) -> list[Record]:
    """List the sagas of the sequence named `author`. A run ends on the branch and at the node where it started."""
    found: dict[str, Record] = {}
    latest: dict[tuple[str, str | None], Record] = {}
    for event in (event for event in events if event.author == author):
        delta = event.actions.state_delta
        place = (event.invocation_id, event.branch)
        metadata = event.custom_metadata or {}
        # A later event can repeat the status, but only a start clears `saga_abort`.
        if (
            delta.get("saga_status") == RUNNING
            and "saga_id" in delta
            and ("saga_abort" in delta or delta["saga_id"] not in found)
        ):
            latest[place] = found[delta["saga_id"]] = Record(delta["saga_id"], event)
        # Earlier releases did not repeat the id beside the outcome.
        record = found.get(delta.get("saga_id", "")) or latest.get(place)
        if record is not None and delta.get("saga_status", RUNNING) != RUNNING:
            record.decision = record.decision or event
            record.report = event
            record.ended = event.actions.agent_state is None and CONTINUES not in metadata
        for saga_id in found.keys() & set(metadata.get(CLOSED, ())):
            found[saga_id].ended = True
    return list(found.values())


@dataclass(slots=True)
class History:
    """The events of a sequence's agents since `first`, without those of other invocations and parallel branches."""

    session: Session
    first: Event
    node_path: str
    outsiders: set[str] = field(default_factory=set[str])
    """The names of the app's agents that are not below the sequence."""

    def invocation(self) -> list[Event]:
        return [
            event for event in active_events(self.session.events) if event.invocation_id == self.first.invocation_id
        ]

    def events(self) -> list[Event]:
        events = self.invocation()
        start = next((number for number, event in enumerate(events) if event.id == self.first.id), len(events))
        return [event for event in events[start:] if event.author == USER or self._is_own(event)]

    def calls(self) -> list[ToolCall]:
        return tool_calls(self.events())

    def questions(self) -> list[ToolCall]:
        """Return the calls that wait for the user."""
        return [call for call in self.calls() if call.is_open]

    def _is_own(self, event: Event) -> bool:
        if event.author in self.outsiders and event.branch == self.first.branch:
            return False
        path = event.node_info.path or self.node_path
        return is_within(event.branch, self.first.branch) and is_within(path, self.node_path, "/")


@dataclass(slots=True)
class Progress:
    """Where each agent stopped, by name."""

    states: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]])
    ends: Counter[str] = field(default_factory=Counter[str])
    """How often each agent has ended since its parent last recorded a state."""
    exits: set[str] = field(default_factory=set[str])
    """The loops that must end, because an agent in them has escalated."""
    returning: set[str] = field(default_factory=set[str])
    """The agents that have nothing left to do, because the agent that they transferred to has ended."""

    def add(self, event: Event, agent: BaseAgent) -> None:
        if event.actions.escalate:
            self.exits |= {ancestor.name for ancestor in ancestors(agent) if is_loop(ancestor)}
        if event.actions.end_of_agent:
            self.ends[agent.name] += REPEATED not in (event.custom_metadata or {})
            self.states.pop(agent.name, None)
            self.exits.discard(agent.name)
            self.returning.discard(agent.name)
            if getattr(agent, "mode", None) in (None, "chat"):
                senders = takewhile(lambda each: isinstance(each, LlmAgent), ancestors(agent))
                self.returning |= {sender.name for sender in senders if sender.name in self.states}
        elif event.actions.agent_state is not None:
            self.states[agent.name] = event.actions.agent_state
            for descendant in descendants(
                agent.sub_agents
            ):  # They start afresh, for example in a loop's next iteration.
                self.states.pop(descendant.name, None)
                self.returning.discard(descendant.name)
                del self.ends[descendant.name]
        elif event.content:
            self.states.setdefault(agent.name, {})


def progress_in(events: Sequence[Event], agents: Mapping[str, BaseAgent]) -> Progress:
    progress = Progress()
    for event in (event for event in events if event.author in agents):
        progress.add(event, agents[event.author])
        for name in agents.keys() & _sequences_above(agents[event.author]):  # They record no state at their start.
            progress.states.setdefault(name, {})
    progress.ends.update(progress.returning)
    # Earlier releases let ADK end an agent that still waited.
    waiting = [agents.get(call.owner) for call in tool_calls(events) if call.is_open or call.is_unused]
    for name in {member.name for agent in waiting if agent for member in (agent, *ancestors(agent))}:
        del progress.ends[name]
    return progress


def _sequences_above(agent: BaseAgent) -> list[str]:
    return [member.parent_agent.name for member in (agent, *ancestors(agent)) if isinstance(member.parent_agent, Link)]

"""Reads what a sequence has done, and what it waits for, from a session's events."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.llm_agent import LlmAgent

from amends.adk._internals import ID_SEPARATOR, is_loop, target_id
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
    first_numbers: dict[str, int] = {}
    kept: list[tuple[int, Event]] = []
    for number, event in enumerate(events):
        first_numbers.setdefault(event.invocation_id, number)
        if target := event.actions.rewind_before_invocation_id:
            undone_from = first_numbers.get(target, number)
            kept = [(position, earlier) for position, earlier in kept if position < undone_from]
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
        agent = parent
        if not isinstance(agent, Link):
            yield agent


def descendants(agents: Iterable[BaseAgent]) -> Iterable[BaseAgent]:
    """Yield the agents and all agents below them."""
    for agent in agents:
        yield agent
        yield from descendants(agent.sub_agents)


def writes(event: Event, key: str) -> bool:
    metadata = event.custom_metadata or {}
    is_changed = key in event.actions.state_delta or key in metadata.get(TEMPORARY, ())
    return is_changed and key not in metadata.get(RESTORED, ())


def parts_of(content: types.Content | None) -> list[types.Part]:
    return (content.parts or []) if content else []


def text_of(event: Event) -> str:
    return "".join(part.text for part in parts_of(event.content) if part.text and not part.thought)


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
            added = ToolCall(event, call)
            calls.append(added)
            if added.is_question:
                targets = by_id.get(target_id(call), [])
                same_branch = [target for target in targets if target.event.branch == event.branch]
                added.target = same_branch[-1] if same_branch else None
            if added.target is not None:
                added.target.blocked = True
                added.target.request = None
            by_id.setdefault(call.id, []).append(added)
    last_in_scope = {event.isolation_scope: event for event in events if event.isolation_scope and event.content}
    for tool_call in calls:
        segments = (tool_call.event.branch or "").split(".")
        caller_ids = (segment.rpartition(ID_SEPARATOR)[2] for segment in segments if ID_SEPARATOR in segment)
        tool_call.caller = next((by_id[call_id][-1] for call_id in caller_ids if call_id in by_id), None)
        last = last_in_scope.get(tool_call.call.id or "")
        if last and not tool_call.responded:
            tool_call.chats = last.author != USER and not (last.get_function_calls() or last.get_function_responses())
    return calls


def _respond(candidates: list[ToolCall], response: types.FunctionResponse, event: Event, calls: list[ToolCall]) -> None:
    """Apply a response to the call that it is for. `candidates` are the calls with its id, oldest first."""
    if event.author == USER:  # The user answers only questions. A node reports a task's result under this name too.
        asked = [candidate for candidate in candidates if candidate.is_question or event.node_info.path]
        waiting = [call for call in asked if call.is_question and call.answer is None] or asked
        if waiting and not response.will_continue:
            question = waiting[-1]
            question.responded = True
            question.answer = question.answer or response
    elif same_branch := [candidate for candidate in candidates if candidate.event.branch == event.branch]:
        same_author = [call for call in same_branch if call.event.author == event.author]
        matched = (same_author or same_branch)[-1]
        asks_confirmation = response.id in event.actions.requested_tool_confirmations
        asks_credential = response.id in event.actions.requested_auth_configs
        questions = [call for call in calls if call.target is matched]
        matched.responded = True
        matched.blocked = asks_confirmation or asks_credential or any(question.answer is None for question in questions)
        matched.request = response if asks_confirmation and not questions else None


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
    by_id: dict[str, Record] = {}
    latest: dict[tuple[str, str | None], Record] = {}
    for event in events:
        if event.author != author:
            continue
        delta = event.actions.state_delta
        place = (event.invocation_id, event.branch)
        metadata = event.custom_metadata or {}
        is_running = delta.get("saga_status") == RUNNING and "saga_id" in delta
        # A later event can repeat the status, but only a start clears `saga_abort`.
        if is_running and ("saga_abort" in delta or delta["saga_id"] not in by_id):
            started = Record(delta["saga_id"], event)
            latest[place] = started
            by_id[started.saga_id] = started
        # Earlier releases did not repeat the id beside the outcome.
        record = by_id.get(delta.get("saga_id", "")) or latest.get(place)
        if record is not None and delta.get("saga_status", RUNNING) != RUNNING:
            record.decision = record.decision or event
            record.report = event
            record.ended = event.actions.agent_state is None and CONTINUES not in metadata
        for saga_id in by_id.keys() & set(metadata.get(CLOSED, ())):
            by_id[saga_id].ended = True
    return list(by_id.values())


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
            is_repeat = REPEATED in (event.custom_metadata or {})
            self.ends[agent.name] += 0 if is_repeat else 1
            self.states.pop(agent.name, None)
            self.exits.discard(agent.name)
            self.returning.discard(agent.name)
            if getattr(agent, "mode", None) in (None, "chat"):
                senders = takewhile(lambda ancestor: isinstance(ancestor, LlmAgent), ancestors(agent))
                self.returning |= {sender.name for sender in senders if sender.name in self.states}
        elif event.actions.agent_state is not None:
            self.states[agent.name] = event.actions.agent_state
            # The agents below start afresh, for example in a loop's next iteration.
            for descendant in descendants(agent.sub_agents):
                self.states.pop(descendant.name, None)
                self.returning.discard(descendant.name)
                del self.ends[descendant.name]
        elif event.content:
            self.states.setdefault(agent.name, {})


def progress_in(events: Sequence[Event], agents: Mapping[str, BaseAgent]) -> Progress:
    progress = Progress()
    for event in events:
        if event.author not in agents:
            continue
        progress.add(event, agents[event.author])
        for name in agents.keys() & _sequences_above(agents[event.author]):  # They record no state at their start.
            progress.states.setdefault(name, {})
    progress.ends.update(progress.returning)
    # Earlier releases let ADK end an agent that still waited.
    waiting = [agents.get(call.owner) for call in tool_calls(events) if call.is_open or call.is_unused]
    for agent in filter(None, waiting):
        for member in (agent, *ancestors(agent)):
            del progress.ends[member.name]
    return progress


def _sequences_above(agent: BaseAgent) -> list[str]:
    return [member.parent_agent.name for member in (agent, *ancestors(agent)) if isinstance(member.parent_agent, Link)]

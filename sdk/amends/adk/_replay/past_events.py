"""Gives a restarted custom agent the events that its sub-agent's turn had in earlier runs.

The copies keep their ids, by which the sequence drops them.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.llm_agent import LlmAgent
from google.genai import types

from amends.adk._internals import ID_SEPARATOR, QUESTIONS
from amends.adk._records.history import text_of
from amends.adk._records.keys import ANSWER, REMARKS, STEP
from amends.adk._replay.own_steps import assume
from amends.adk._run import CURRENT, Run

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator

    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event


class Skipped(types.Content):
    """Content that only the agents above its author see. The sequence neither stores nor yields its event."""


def with_past_events(agent: BaseAgent, events: AsyncGenerator[Event]) -> AsyncGenerator[Event]:
    """Wrap an agent's events, unless it has no recorded turn in the current sequence."""
    run = CURRENT.get()
    return _with_past(run, agent.name, events) if run and agent.name in run.restarts.events else events


async def _with_past(run: Run, agent: str, events: AsyncGenerator[Event]) -> AsyncGenerator[Event]:
    """Yield the copies before the turn's first event, or in place of the marker of a skipped turn."""
    async with aclosing(events):
        past = list["Event"]()
        run.restarts.past_events[agent] = past  # The plugin fills it when the agent starts.
        first = await anext(events, None)
        shown = {event.id for event in past}
        for event in past:
            yield event
        is_replaced_marker = first and past and isinstance(first.content, Skipped)
        if first and first.id not in shown and not is_replaced_marker:
            yield first
        async for event in events:
            if event.id not in shown:  # A custom agent further down gets copies too.
                yield event


def repeat_events(run: Run, agent: BaseAgent, ctx: InvocationContext, number: int, *, is_finished: bool) -> None:
    """Queue a recorded turn's events for the agent's parent. Turns are numbered as in `turns_of`."""
    recorded = _own_events(run, agent, ctx, number)
    past = run.restarts.past_events.pop(agent.name, None)
    if past is not None:
        past += _copies(_without_replaced(run, recorded, is_finished=is_finished))
    authored = [event for event in recorded if event.author == agent.name and event.content]
    has_answered = any(
        text_of(event) or event.actions.transfer_to_agent or event.is_final_response() for event in authored
    )
    lacks_answer = is_finished and isinstance(agent, LlmAgent) and not has_answered
    if recorded and (past is None or lacks_answer):
        advice = "call its run_async, and yield each of its events"
        assume(run, f"code started again, and {agent.name} could not repeat the events of its turn: {advice}")


def has_results(run: Run, agent: BaseAgent, ctx: InvocationContext, number: int) -> bool:
    """Return whether an unfinished turn has given its parent a text or a result that ADK does not yield again."""
    events = _without_replaced(run, _own_events(run, agent, ctx, number), is_finished=False)
    question_ids = {call_id for event in events for call_id in event.long_running_tool_ids or ()}
    for event in _copies(events):
        if text_of(event) or any(response.id not in question_ids for response in event.get_function_responses()):
            return True
        if STEP in (event.custom_metadata or {}) and event.actions.state_delta:
            return True
    return False


def _own_events(run: Run, agent: BaseAgent, ctx: InvocationContext, number: int) -> list[Event]:
    """Leave out the events of an agent that a tool call started. They go straight to the runner."""
    recorded = run.restarts.events_of(agent.name, number)
    return [event for event in recorded if ID_SEPARATOR not in (event.branch or "").removeprefix(ctx.branch or "")]


def stage_event(run: Run, step: str) -> Event | None:
    """Copy the event of the stage that called a step in an earlier run. A stage that reuses the step yields it."""
    earlier = (event for event in run.history.events() if event.id in run.restarts.loaded)
    return next((_copy(event) for event in earlier if (event.custom_metadata or {}).get(STEP) == step), None)


def _without_replaced(run: Run, events: list[Event], *, is_finished: bool) -> list[Event]:
    """Leave out an answer if a crash came before its agent's end. ADK then asks the model again."""
    kept = list["Event"]()
    following = dict[str, "Event"]()
    for event in reversed(events):
        if later := following.get(event.author):
            is_cut = not later.actions.end_of_agent and event.id not in (later.custom_metadata or {}).get(REMARKS, ())
        else:
            is_cut = not is_finished and event.author in run.progress.states
        is_replaced = is_cut and ANSWER in (event.custom_metadata or {})
        if not is_replaced:
            kept.append(event)
        if event.content or event.actions.end_of_agent:
            following[event.author] = event
    return kept[::-1]


def _copies(events: list[Event]) -> Iterator[Event]:
    """Copy each event that has something left after `_copy`."""
    return filter(None, map(_copy, events))


def _copy(event: Event) -> Event | None:
    """Copy an event without its questions, and without the interim results of the tools that asked them."""
    copy = event.model_copy(update={"long_running_tool_ids": None}, deep=True)
    asked = {*copy.actions.requested_tool_confirmations, *copy.actions.requested_auth_configs}
    copy.actions.requested_tool_confirmations = {}
    copy.actions.requested_auth_configs = {}
    if not (copy.content and copy.content.parts):
        return copy
    parts = [
        part
        for part in copy.content.parts
        if not (part.function_call and part.function_call.name in QUESTIONS)
        and not (part.function_response and part.function_response.id in asked)
    ]
    copy.content = Skipped(role=copy.content.role, parts=parts)
    return copy if parts else None

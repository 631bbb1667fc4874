"""Prepares a resumed invocation, so that ADK continues every agent where it stopped.

ADK finds an agent's place from the last events on the agent's branch. It therefore loses an answer that is not the
newest event or that shares a message with another branch's answer, and it ends an agent early if an answer arrives
twice. In a `Workflow` it restores no agent states. The functions here change only this run's copy of the session.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from google.adk.events import EventActions
from google.genai import types

from amends.adk._internals import CREDENTIAL
from amends.adk._records.history import USER, History, ToolCall, is_parallel, is_within, parts_of, text_of, tool_calls
from amends.adk._records.keys import TRANSFER

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event
    from google.adk.sessions import Session


def without_transfer(event: Event) -> Event:
    """Hide a transfer between sub-agents from a workflow, which would take it for the sequence's result on a resume."""
    if not (target := event.actions.transfer_to_agent):
        return event
    actions = event.actions.model_copy(update={"transfer_to_agent": None})
    metadata = {**(event.custom_metadata or {}), TRANSFER: target}
    return event.model_copy(update={"actions": actions, "custom_metadata": metadata})


def arrange_events(history: History) -> dict[str | None, Event]:
    """Make each unused answer, or else each call that has no result, the newest event on its branch.

    Returns:
        The calls that must become the newest event once the answer on their branch has been used.
    """
    events = history.events()
    calls = tool_calls(events)
    answered = [call for call in calls if call.is_question and call.answer is not None]
    before_saga = list(takewhile(lambda event: event.id != history.first.id, history.invocation()))
    answered += [
        call for call in tool_calls(before_saga) if call.is_question and call.answer is not None and not call.is_unused
    ]
    stalled = {id(call.call) for call in calls if not (call.responded or call.blocked or call.is_question)}
    # A crash came between a request for confirmation and its question, so the tool must ask again.
    stalled |= {id(part) for call in calls if call.request for part in (call.call, call.request)}
    saga_event_ids = {id(event) for event in events}
    arranged = list["Event"]()
    stalled_events = list["Event"]()
    for event in history.session.events:
        if id(event) not in saga_event_ids:
            arranged.append(event)
        elif event.author == USER and not event.content:  # It carries only a state change.
            arranged.append(event.model_copy(update={"author": history.first.author}))
        elif event.author == USER:
            arranged += _split(event, answered)
        else:
            hidden_transfer = (event.custom_metadata or {}).get(TRANSFER)
            event.actions.transfer_to_agent = hidden_transfer or event.actions.transfer_to_agent
            stays, moves = _divide(event, stalled)
            arranged += stays
            stalled_events += moves
    unused = [(call.event, types.Part(function_response=call.answer)) for call in answered if call.is_unused]
    answers = list["Event"]()
    if unused:
        last_message = next(event for event in reversed(events) if event.author == USER)
        answers = _by_branch(last_message, unused)
    history.session.events[:] = [*arranged, *stalled_events, *answers]
    return {event.branch: event for event in stalled_events if any(answer.branch == event.branch for answer in answers)}


async def load_invocation(ctx: InvocationContext) -> None:
    """Add the events that `RunConfig.get_session_config` has left out. Other invocations add only state changes."""
    if ctx.run_config is None or ctx.run_config.get_session_config is None:
        return
    loaded = {event.id for event in ctx.session.events}
    earlier = takewhile(lambda event: event.id not in loaded, await stored_events(ctx))
    ctx.session.events[:0] = [
        event if event.invocation_id == ctx.invocation_id else state_change(event) for event in earlier
    ]


async def stored_events(ctx: InvocationContext) -> list[Event]:
    whole = await ctx.session_service.get_session(app_name=ctx.app_name, user_id=ctx.user_id, session_id=ctx.session.id)
    return whole.events if whole else []


async def reload_session(ctx: InvocationContext, before: Session) -> None:
    """Drop what a replaced attempt has not stored. Its direct assignments would hide those of the next attempt."""
    session = ctx.session
    known = {event.id for event in before.events}
    session.events[:] = await stored_events(ctx)
    if ctx.branch:  # A parallel agent may still need its own assignments.
        return
    session.state.clear()
    session.state.update(before.state)
    added_newest_first = list(takewhile(lambda event: event.id not in known, reversed(session.events)))
    for event in reversed(added_newest_first):
        session.state.update(event.actions.state_delta)


def state_change(event: Event) -> Event:
    rewind = event.actions.rewind_before_invocation_id
    actions = EventActions(state_delta=event.actions.state_delta, rewind_before_invocation_id=rewind)
    return event.model_copy(update={"content": None, "actions": actions, "long_running_tool_ids": None})


def move_to_end(events: list[Event], event: Event) -> None:
    """Make an event the newest. Its state change stays in place if a later event has replaced one of its values."""
    later = takewhile(lambda other: other is not event, reversed(events))
    if all(other.actions.state_delta.keys().isdisjoint(event.actions.state_delta) for other in later):
        events[:] = [*(other for other in events if other is not event), event]
        return
    moved = event.model_copy(update={"actions": event.actions.model_copy(update={"state_delta": {}})})
    events[:] = [*(state_change(other) if other is event else other for other in events), moved]


def hide_repeated_texts(events: list[Event], invocation: str, agent: str, callers: Sequence[str]) -> None:
    """Hide the texts that restarted custom `callers` have repeated inside an agent's turn. They hide calls from ADK."""
    said = set[str]()
    is_inside = False
    for event in [event for event in events if event.invocation_id == invocation]:
        if event.author == agent:
            is_inside = not event.actions.end_of_agent
            continue
        text = text_of(event) if event.author in callers else ""
        if text and not event.get_function_calls():
            if not is_inside:
                said.add(text)
            elif text in said and event.actions == EventActions():
                events[:] = [other for other in events if other is not event]


def expose_call(
    events: list[Event], calls: list[ToolCall], agent: str, branch: str | None, callers: Sequence[str]
) -> None:
    """Move an agent's interrupted call past the events that callbacks and its custom `callers` have added since."""
    related = (event for event in reversed(events) if not is_parallel(event.branch, branch))
    visible = (event for event in related if event.author == USER or is_within(branch, event.branch))  # as in ADK
    last = next((event for event in visible if event.content and event.author not in callers), None)
    if last is None or last.author != agent:
        return
    interrupted = (call for call in calls if not (call.responded or call.is_question))
    if any(call.event is last for call in interrupted):
        move_to_end(events, last)


def expose_credential(events: list[Event], calls: list[ToolCall], agent: str) -> None:
    """Move an agent's unused credential past the texts that restarted code has added. ADK reads only the last event."""
    unused = {call.call.id for call in calls if call.owner == agent and call.is_unused and call.call.name == CREDENTIAL}
    if not unused:
        return
    for event in reversed(events):
        if event.author == USER and any(response.id in unused for response in event.get_function_responses()):
            move_to_end(events, event)
            return


def expose_turn(events: list[Event], calls: list[ToolCall], invocation: str, agent: str) -> None:
    """Move an agent's unfinished turn past the reruns of other agents. They may reuse the ids of its calls."""
    call_ids = {call.call.id for call in calls if call.event.author == agent}

    def is_own(event: Event) -> bool:
        is_answer = event.author == USER and any(response.id in call_ids for response in event.get_function_responses())
        return is_answer or (event.author == agent and event.content is not None)

    current = (event for event in reversed(events) if event.invocation_id == invocation)
    since_end = takewhile(lambda event: event.author != agent or not event.actions.end_of_agent, current)
    newest_first = [event for event in since_end if is_own(event)]
    if not newest_first:
        return
    last = newest_first[0]
    if last.get_function_responses() or (last.get_function_calls() and not last.long_running_tool_ids):
        for event in reversed(newest_first):
            move_to_end(events, event)


def prepare_sub_agent(ctx: InvocationContext, agent: str) -> None:
    """Prepare a single-turn or task sub-agent, which has a branch of its own for each call.

    ADK keeps the agent state of an earlier call, and then tries to resume a new one. On a resume it adds a single-turn
    agent's input last, and the model forgets its work.
    """
    events = ctx.session.events
    positions = [number for number, event in enumerate(events) if event.branch == ctx.branch]
    if all(events[number].author != agent for number in positions):
        ctx.agent_states.pop(agent, None)
    if len(positions) > 1:
        last = events[positions[-1]]
        if last.author == USER and not last.invocation_id:  # This is the input that ADK has added.
            events.insert(positions[0], events.pop(positions[-1]))


def _divide(event: Event, stalled: set[int]) -> tuple[list[Event], list[Event]]:
    """Return an event without its stalled calls and their responses, and an event with only those calls."""
    parts = parts_of(event.content)
    moves = [part for part in parts if id(part.function_call) in stalled]
    stays = [part for part in parts if id(part.function_call or part.function_response) not in stalled]
    if event.content is None or len(stays) == len(parts):
        return [event], []
    if moves and len(moves) == len(event.get_function_calls()):
        return [], [event]
    rest = event.model_copy(update={"content": types.Content(role=event.content.role, parts=stays)})
    if not moves:
        return [rest], []
    content = types.Content(role="model", parts=moves)
    moved = event.model_copy(update={"content": content, "long_running_tool_ids": None, "actions": EventActions()})
    return [rest], [moved]


def _split(message: Event, answered: list[ToolCall]) -> list[Event]:
    """Put each answer in a message on its question's branch. Leave out repeated and unused answers."""
    kept: list[tuple[Event, types.Part]] = []
    for part in parts_of(message.content):
        response = part.function_response
        question = next((call for call in answered if call.answer is response), None)
        if question:
            if not question.is_unused:
                kept.append((question.event, part))
        elif not response or not any(_is_repeated(response, call) for call in answered):
            kept.append((message, part))
    return _by_branch(message, kept)


def _is_repeated(response: types.FunctionResponse, question: ToolCall) -> bool:
    return response.id == question.call.id and (question.target is not None or response == question.answer)


def _by_branch(message: Event, parts: list[tuple[Event, types.Part]]) -> list[Event]:
    """Copy a message once for each branch and scope. Each part goes to those of the event that it is paired with."""
    grouped: dict[tuple[str | None, str | None], list[types.Part]] = {}
    for source, part in parts:
        grouped.setdefault((source.branch, source.isolation_scope), []).append(part)
    return [
        message.model_copy(
            update={"branch": branch, "isolation_scope": scope, "content": types.Content(role=USER, parts=answers)}
        )
        for (branch, scope), answers in grouped.items()
    ]

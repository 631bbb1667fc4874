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
from amends.adk._records.history import USER, History, ToolCall, is_parallel, is_within, text_of, tool_calls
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
    before = tool_calls(list(takewhile(lambda each: each.id != history.first.id, history.invocation())))
    answered += [call for call in before if call.is_question and call.answer is not None and not call.is_unused]
    stalled = {id(call.call) for call in calls if not (call.responded or call.blocked or call.is_question)}
    # A crash came between a request for confirmation and its question, so the tool must ask again.
    stalled |= {id(part) for call in calls if call.request for part in (call.call, call.request)}
    own = {id(event) for event in events}
    arranged = list["Event"]()
    last = list["Event"]()
    for event in history.session.events:
        if id(event) not in own:
            arranged.append(event)
        elif event.author == USER and not event.content:  # It carries only a state change.
            arranged.append(event.model_copy(update={"author": history.first.author}))
        elif event.author == USER:
            arranged += _split(event, answered)
        else:
            hidden = (event.custom_metadata or {}).get(TRANSFER)
            event.actions.transfer_to_agent = hidden or event.actions.transfer_to_agent
            stays, moves = _divide(event, stalled)
            arranged += stays
            last += moves
    unused = [(call.event, types.Part(function_response=call.answer)) for call in answered if call.is_unused]
    answers = _by_branch(next(event for event in reversed(events) if event.author == USER), unused) if unused else []
    history.session.events[:] = [*arranged, *last, *answers]
    return {event.branch: event for event in last if any(answer.branch == event.branch for answer in answers)}


async def load_invocation(ctx: InvocationContext) -> None:
    """Add the events that `RunConfig.get_session_config` has left out. Other invocations add only state changes."""
    if ctx.run_config is None or ctx.run_config.get_session_config is None:
        return
    loaded = {event.id for event in ctx.session.events}
    earlier = takewhile(lambda each: each.id not in loaded, await stored_events(ctx))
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
    for event in reversed([*takewhile(lambda each: each.id not in known, reversed(session.events))]):
        session.state.update(event.actions.state_delta)


def state_change(event: Event) -> Event:
    rewind = event.actions.rewind_before_invocation_id
    actions = EventActions(state_delta=event.actions.state_delta, rewind_before_invocation_id=rewind)
    return event.model_copy(update={"content": None, "actions": actions, "long_running_tool_ids": None})


def move_to_end(events: list[Event], event: Event) -> None:
    """Make an event the newest. Its state change stays in place if a later event has replaced one of its values."""
    later = takewhile(lambda each: each is not event, reversed(events))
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
        elif event.author in callers and (text := text_of(event)) and not event.get_function_calls():
            if not is_inside:
                said.add(text)
            elif text in said and event.actions == EventActions():
                events[:] = [other for other in events if other is not event]


def expose_call(
    events: list[Event], calls: list[ToolCall], agent: str, branch: str | None, callers: Sequence[str]
) -> None:
    """Move an agent's interrupted call past the events that callbacks and its custom `callers` have added since."""
    related = (event for event in reversed(events) if not is_parallel(event.branch, branch))
    visible = (other for other in related if other.author == USER or is_within(branch, other.branch))  # as in ADK
    last = next((other for other in visible if other.content and other.author not in callers), None)
    if (
        last
        and last.author == agent
        and any(call.event is last and not (call.responded or call.is_question) for call in calls)
    ):
        move_to_end(events, last)


def expose_credential(events: list[Event], calls: list[ToolCall], agent: str) -> None:
    """Move an agent's unused credential past the texts that restarted code has added. ADK reads only the last event."""
    unused = {call.call.id for call in calls if call.owner == agent and call.is_unused and call.call.name == CREDENTIAL}
    answers = (event for event in reversed(events) if unused and event.author == USER)
    if last := next(
        (answer for answer in answers if any(one.id in unused for one in answer.get_function_responses())), None
    ):
        move_to_end(events, last)


def expose_turn(events: list[Event], calls: list[ToolCall], invocation: str, agent: str) -> None:
    """Move an agent's unfinished turn past the reruns of other agents. They may reuse the ids of its calls."""
    own = {call.call.id for call in calls if call.event.author == agent}

    def is_own(event: Event) -> bool:
        is_answer = event.author == USER and any(response.id in own for response in event.get_function_responses())
        return is_answer or (event.author == agent and event.content is not None)

    current = (event for event in reversed(events) if event.invocation_id == invocation)
    turn = list(filter(is_own, takewhile(lambda each: each.author != agent or not each.actions.end_of_agent, current)))
    last = next(iter(turn), None)
    if last and (last.get_function_responses() or (last.get_function_calls() and not last.long_running_tool_ids)):
        for moved in reversed(turn):
            move_to_end(events, moved)


def prepare_sub_agent(ctx: InvocationContext, agent: str) -> None:
    """Prepare a single-turn or task sub-agent, which has a branch of its own for each call.

    ADK keeps the agent state of an earlier call, and then tries to resume a new one. On a resume it adds a single-turn
    agent's input last, and the model forgets its work.
    """
    events = ctx.session.events
    own = [number for number, event in enumerate(events) if event.branch == ctx.branch]
    if all(events[number].author != agent for number in own):
        ctx.agent_states.pop(agent, None)
    if len(own) > 1 and (last := events[own[-1]]).author == USER and not last.invocation_id:
        events.insert(own[0], events.pop(own[-1]))


def _divide(event: Event, stalled: set[int]) -> tuple[list[Event], list[Event]]:
    """Return an event without its stalled calls and their responses, and an event with only those calls."""
    parts = (event.content.parts or []) if event.content else []
    moves = [part for part in parts if id(part.function_call) in stalled]
    stays = [part for part in parts if id(part.function_call or part.function_response) not in stalled]
    if event.content is None or len(stays) == len(parts):
        return [event], []
    if moves and len(moves) == len(event.get_function_calls()):
        return [], [event]
    rest = event.model_copy(update={"content": types.Content(role=event.content.role, parts=stays)})
    moved = {"content": types.Content(role="model", parts=moves), "long_running_tool_ids": None}
    return [rest], [event.model_copy(update={**moved, "actions": EventActions()})] if moves else []


def _split(message: Event, answered: list[ToolCall]) -> list[Event]:
    """Put each answer in a message on its question's branch. Leave out repeated and unused answers."""
    kept: list[tuple[Event, types.Part]] = []
    for part in (message.content.parts or []) if message.content else []:
        response = part.function_response
        if question := next((call for call in answered if call.answer is response), None):
            kept += [] if question.is_unused else [(question.event, part)]
        elif not response or not any(_is_repeated(response, call) for call in answered):
            kept.append((message, part))
    return _by_branch(message, kept)


def _is_repeated(response: types.FunctionResponse, question: ToolCall) -> bool:
    return response.id == question.call.id and (question.target is not None or response == question.answer)


def _by_branch(message: Event, parts: list[tuple[Event, types.Part]]) -> list[Event]:
    grouped: dict[tuple[str | None, str | None], list[types.Part]] = {}
    for source, part in parts:
        grouped.setdefault((source.branch, source.isolation_scope), []).append(part)
    return [
        message.model_copy(
            update={"branch": branch, "isolation_scope": scope, "content": types.Content(role=USER, parts=answers)}
        )
        for (branch, scope), answers in grouped.items()
    ]

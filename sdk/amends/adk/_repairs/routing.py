"""Finds the agent that a message is for, when ADK's runner has brought it straight to a sequence.

If a session ends with a function response, the runner starts at the first agent that has the name of the call's author.
It does that even for a new chat message, and two sequences can each have a stage of that name. A sequence that took
such a message for its own would start an order that nobody has asked for.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile
from typing import TYPE_CHECKING, cast

from google.adk.agents.base_agent import BaseAgent, BaseAgentState
from google.adk.agents.llm_agent import LlmAgent

from amends.adk._records.history import active_events, ancestors, descendants, is_sequence, is_within, records

if TYPE_CHECKING:
    from google.adk.agents.context import Context
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event


_ROUTED = "amends:routed"


async def hand_over(sequence: BaseAgent, node: Context, node_input: object) -> bool:
    """Run the right agents if the runner has started this node for their message, and return whether it has."""
    runner = node.parent_ctx
    if runner is None or runner.node is not None or runner.function_call_id or sequence.parent_agent is None:
        return False
    ctx = runner.get_invocation_context()
    if getattr(ctx.agent, "name", "") != sequence.name or _ROUTED in ctx.agent_states:  # An agent has chosen it.
        return False
    ctx.agent_states[_ROUTED] = {}
    events = _invocation(ctx)
    found = _askers(sequence.root_agent, events)
    if not (found or records(events, sequence.name)):
        root, *below = reversed([*ancestors(sequence)])
        routers = takewhile(lambda each: isinstance(each, LlmAgent) and not each.disallow_transfer_to_parent, below)
        found = [([root, *routers][-1], None)]
    # ADK does not restore the branch that a `ParallelAgent` has given the sequence.
    if all(agent.name == sequence.name and is_within(ctx.branch, branch) for agent, branch in found):
        return False
    trunk = "" if ctx.branch else None
    runs = (runner.run_node(agent, node_input, override_branch=branch or trunk) for agent, branch in found)
    raised = [
        result for result in await asyncio.gather(*runs, return_exceptions=True) if isinstance(result, BaseException)
    ]
    if raised:  # A pause is no `Exception`, and must not hide one.
        raise max(raised, key=lambda each: isinstance(each, Exception))
    return True


def other_asker(sequence: BaseAgent, ctx: InvocationContext) -> tuple[BaseAgent, str | None] | None:
    """Return the agent whose answer has reached this sequence under a custom root, with its branch."""
    root = sequence.root_agent
    if ctx.node_path or not ctx.is_resumable or root is sequence or root.name in ctx.end_of_agents:
        return None
    events = _invocation(ctx)
    calls = _answered_calls(events) if events and events[-1].content else []
    first = root.find_agent(calls[0].author) if calls else None
    if first is None or all(ancestor is not sequence for ancestor in ancestors(first)):
        return None
    found = _asker(root, events, calls[0])
    return found if found and found[0] is not sequence else None


def _invocation(ctx: InvocationContext) -> list[Event]:
    return [event for event in active_events(ctx.session.events) if event.invocation_id == ctx.invocation_id]


def _answered_calls(events: list[Event]) -> list[Event]:
    """Return the events of the calls that the last message responds to."""
    calls = {call.id: event for event in events for call in event.get_function_calls()}
    last = next((event for event in reversed(events) if event.content), None)
    return [calls[response.id] for response in last.get_function_responses() if response.id in calls] if last else []


def _askers(root: BaseAgent, events: list[Event]) -> list[tuple[BaseAgent, str | None]]:
    found = filter(None, (_asker(root, events, call) for call in _answered_calls(events)))
    return list({(agent.name, branch): (agent, branch) for agent, branch in found}.values())


def _asker(root: BaseAgent, events: list[Event], call: Event) -> tuple[BaseAgent, str | None] | None:
    """Return the sequence whose saga has a call, or else the call's author outside any sequence, with its branch."""
    before = list(takewhile(lambda each: each is not call, events))
    for sequence in filter(is_sequence, descendants([root])):
        for record in records(before, sequence.name):
            if not record.ended and is_within(call.branch, record.start.branch):
                return sequence, record.start.branch
    namesakes = (descendant for descendant in descendants([root]) if descendant.name == call.author)
    return next(((namesake, call.branch) for namesake in namesakes if not _is_in_sequence(namesake)), None)


def prepare_router(router: object) -> None:
    """Add `_return_to_saga` to a sequence's parent, if ADK may run that agent in single-turn mode."""
    if not isinstance(router, LlmAgent) or router.mode not in (None, "single_turn"):
        return
    if _return_to_saga not in (callbacks := router.canonical_before_agent_callbacks):
        router.before_agent_callback = [_return_to_saga, *callbacks]


def _return_to_saga(callback_context: Context) -> None:
    """Make a restarted single-turn router repeat its transfer. Otherwise it asks its model again, and ends."""
    ctx = callback_context.get_invocation_context()
    router = cast("LlmAgent", ctx.agent)
    events = _invocation(ctx)
    sagas = (record for sequence in filter(is_sequence, router.sub_agents) for record in records(events, sequence.name))
    places = {(saga.start.node_info.path, saga.start.branch) for saga in sagas if not saga.ended}
    if ctx.is_resumable and router.mode == "single_turn" and (ctx.node_path or "", ctx.branch) in places:
        ctx.set_agent_state(router.name, agent_state=BaseAgentState())


def misrouted_answer(sequence: BaseAgent, author: str) -> str:
    """Return a reason if the answer to this author's question would reach no sequence."""
    root = sequence.root_agent
    found = root.find_agent(author) if isinstance(root, LlmAgent) and sequence.find_sub_agent(author) else None
    if found is None or found is root or is_sequence(found) or _is_in_sequence(found):
        return ""
    return f"{author} paused, but ADK would give the answer to another agent of that name: rename one of them"


def _is_in_sequence(agent: BaseAgent) -> bool:
    return any(map(is_sequence, ancestors(agent)))

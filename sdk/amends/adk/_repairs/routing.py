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
    recipients = _askers(sequence.root_agent, events)
    if not (recipients or records(events, sequence.name)):
        recipients = [(_innermost_router(sequence), None)]
    # ADK does not restore the branch that a `ParallelAgent` has given the sequence.
    if all(agent.name == sequence.name and is_within(ctx.branch, branch) for agent, branch in recipients):
        return False
    trunk = "" if ctx.branch else None
    runs = (runner.run_node(agent, node_input, override_branch=branch or trunk) for agent, branch in recipients)
    results = await asyncio.gather(*runs, return_exceptions=True)
    raised = [result for result in results if isinstance(result, BaseException)]
    if raised:  # A pause is no `Exception`, and must not hide one.
        raise next((error for error in raised if isinstance(error, Exception)), raised[0])
    return True


def _innermost_router(sequence: BaseAgent) -> BaseAgent:
    """Descend from the root towards a sequence while each agent is a model that may transfer back to its parent."""
    router, *below = reversed([*ancestors(sequence)])
    for agent in below:
        if not isinstance(agent, LlmAgent) or agent.disallow_transfer_to_parent:
            break
        router = agent
    return router


def other_asker(sequence: BaseAgent, ctx: InvocationContext) -> tuple[BaseAgent, str | None] | None:
    """Return the agent whose answer has reached this sequence under a custom root, with its branch."""
    root = sequence.root_agent
    if ctx.node_path or not ctx.is_resumable or root is sequence or root.name in ctx.end_of_agents:
        return None
    events = _invocation(ctx)
    calls = _answered_calls(events) if events and events[-1].content else []
    author = root.find_agent(calls[0].author) if calls else None
    if author is None or all(ancestor is not sequence for ancestor in ancestors(author)):
        return None
    asker = _asker(root, events, calls[0])
    if asker is None:
        return None
    agent, _ = asker
    return None if agent is sequence else asker


def _invocation(ctx: InvocationContext) -> list[Event]:
    return [event for event in active_events(ctx.session.events) if event.invocation_id == ctx.invocation_id]


def _answered_calls(events: list[Event]) -> list[Event]:
    """Return the events of the calls that the last message responds to."""
    calls = {call.id: event for event in events for call in event.get_function_calls()}
    last = next((event for event in reversed(events) if event.content), None)
    if last is None:
        return []
    return [calls[response.id] for response in last.get_function_responses() if response.id in calls]


def _askers(root: BaseAgent, events: list[Event]) -> list[tuple[BaseAgent, str | None]]:
    askers = (_asker(root, events, call) for call in _answered_calls(events))
    distinct = {(agent.name, branch): (agent, branch) for agent, branch in filter(None, askers)}
    return list(distinct.values())


def _asker(root: BaseAgent, events: list[Event], call: Event) -> tuple[BaseAgent, str | None] | None:
    """Return the sequence whose saga has a call, or else the call's author outside any sequence, with its branch."""
    before = list(takewhile(lambda event: event is not call, events))
    for sequence in filter(is_sequence, descendants([root])):
        for record in records(before, sequence.name):
            if not record.ended and is_within(call.branch, record.start.branch):
                return sequence, record.start.branch
    for agent in descendants([root]):
        if agent.name == call.author and not _is_in_sequence(agent):
            return agent, call.branch
    return None


def prepare_router(router: object) -> None:
    """Add `_return_to_saga` to a sequence's parent, if ADK may run that agent in single-turn mode."""
    if not isinstance(router, LlmAgent) or router.mode not in (None, "single_turn"):
        return
    callbacks = router.canonical_before_agent_callbacks
    if _return_to_saga not in callbacks:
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
    recipient = root.find_agent(author) if isinstance(root, LlmAgent) and sequence.find_sub_agent(author) else None
    if recipient is None or recipient is root or is_sequence(recipient) or _is_in_sequence(recipient):
        return ""
    return f"{author} paused, but ADK would give the answer to another agent of that name: rename one of them"


def _is_in_sequence(agent: BaseAgent) -> bool:
    return any(map(is_sequence, ancestors(agent)))

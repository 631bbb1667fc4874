"""Finds the finished turns that ADK starts again by itself. Such a turn may not add a step, which would run twice.

ADK keeps no progress inside a node, so a resume or a retry starts the node's agents from the top. It also continues an
interrupted transfer by starting the target, even one that has ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from google.adk.agents.llm_agent import LlmAgent

from amends.adk._history import STEP
from amends.adk._resume import TRANSFER

if TYPE_CHECKING:
    from google.adk.events import Event

    from amends.adk._run import Run, Turn


def is_finished(run: Run, turn: Turn) -> bool:
    """Return whether a turn that starts in the sequence's session has already run to its end."""
    if turn.context.session is not run.ctx.session:
        return False
    if turn.context.node_path != (run.ctx.node_path or ""):
        return _has_ended_in_node(run, turn)
    is_target = isinstance(turn.agent.parent_agent, LlmAgent) and not isinstance(turn.agent, LlmAgent)
    return is_target and _has_ended_every_transfer(run, turn.agent.name)


def _has_ended_in_node(run: Run, turn: Turn) -> bool:
    name, path = turn.agent.name, turn.context.node_path
    if isinstance(turn.agent, LlmAgent) and path.rpartition("/")[2].partition("@")[0] == name:
        return False  # ADK continues a model that is itself the node.
    events = [each for each in run.history.events() if each.node_info.path == path]
    failed = max((number for number, each in enumerate(events) if each.error_code), default=0)
    earlier = (each for number, each in enumerate(events) if number < failed or each.id in run.restarts.loaded)
    return any(_ends(each, name) for each in earlier)


def _has_ended_every_transfer(run: Run, agent: str) -> bool:
    """Compare counts, because a resume reorders the events."""
    events = run.history.events()
    transfers = {
        each.id
        for each in events
        if agent in (each.actions.transfer_to_agent, (each.custom_metadata or {}).get(TRANSFER))
    }
    return 0 < len(transfers) <= len({each.id for each in events if _ends(each, agent)} & run.restarts.loaded)


def _ends(event: Event, agent: str) -> bool:
    return event.author == agent and bool(event.actions.end_of_agent or STEP in (event.custom_metadata or {}))

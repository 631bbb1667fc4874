"""Decides which steps of earlier runs a resumed sequence keeps."""

from __future__ import annotations

import re
from typing import Any

from amends.adk._actions.stage import SagaStage
from amends.adk._internals import has_own_session, is_custom
from amends.adk._records.history import ToolCall, descendants, tool_calls
from amends.adk._records.keys import STEP
from amends.adk._records.steps import call_digest, call_of, read_saga
from amends.adk._replay.own_steps import assume, recorded_steps
from amends.adk._restarts.reruns import ADVICE
from amends.adk._run import Run

_RELEASED_TOOL = re.compile(r"_[0-9a-f]{20}$")
"""How the step of a `saga_tool` ends in earlier releases."""


def keep_finished(run: Run) -> None:
    """Accept the steps of earlier runs. Only interrupted work must request its steps again."""
    calls = tool_calls(run.history.invocation())
    interrupted = {call_digest(call.event.id, call.call.id) for call in calls if not call.responded}
    staged = {(event.custom_metadata or {}).get(STEP) for event in run.history.events()}
    from_code = recorded_steps(run)  # The steps that the user's own code has requested.
    # An earlier release listed no steps. Any of them may belong to an interrupted `AgentTool`.
    if not run.lists_own_steps and not _has_interrupted_agent_tool(run):
        from_code = {name for name in run.steps.inherited if not call_of(name)}
        has_custom = any(map(is_custom, descendants(run.agents)))
        unaccepted = (name for name in run.steps.unaccepted() if name in from_code)
        run.restarts.add_unlisted(name for name in unaccepted if has_custom or not _RELEASED_TOOL.search(name))
    if not run.is_strict:
        from_code |= run.restarts.received
    for name in run.steps.inherited:
        call = call_of(name)
        is_finished_tool_call = call.startswith("t") and call not in interrupted
        if name in staged or name in from_code or is_finished_tool_call:
            run.saga.keep(name)


async def check_guess(run: Run, doubt: str) -> str:
    """Make the commit unproven. Return a reason if a finished stage shows that the parent means another saga."""
    assume(run, f"{doubt}: {ADVICE}")
    stage_events = (event for event in run.history.events() if STEP in (event.custom_metadata or {}))
    for event in stage_events:
        stage = run.sequence.find_agent(event.author)
        if isinstance(stage, SagaStage) and await stage.differences(run, run.ctx, event):
            return f"{doubt}, and {stage.name} now has another request: {ADVICE}"
    return ""


async def fail_unless_rejected(run: Run, steps: list[str]) -> None:
    """Roll back for interrupted steps that no run has waited for. One may have been rejected since this run began."""
    effects = run.steps.unaccepted(await read_saga(run.saga))
    if unawaited := [name for name in steps if name in effects]:
        await run.fail(f"this run never requested or awaited these steps: {', '.join(unawaited)}")


def _has_interrupted_agent_tool(run: Run) -> bool:
    return any(_is_agent_tool(run, call) for call in run.history.calls() if not call.responded)


def _is_agent_tool(run: Run, call: ToolCall) -> bool:
    tools: list[Any] = getattr(run.sequence.find_agent(call.event.author), "tools", [])
    return any(has_own_session(tool) and tool.name == call.call.name for tool in tools)

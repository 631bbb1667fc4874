"""Ties a sequence inside an `AgentTool` to the call that runs it.

ADK gives each run of that call a new session. The sagas are therefore numbered by the call, so that the coordinator
shows what an earlier run has done.

If the earlier run's saga is open or has rolled back, the new run starts another once the rollback has ended. If it has
committed, has a failed compensation, or may have started `after_rollback`, the new run reports that outcome and runs no
agent. Stages in `sub_agents` then get their `output_key` back, and other outputs are `None`. `saga_after_error` says
that the `after_` agents may not have finished.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from google.adk.agents.base_agent import BaseAgent
from google.adk.events import EventActions
from google.genai import types

from amends._client.handle import rollback_error
from amends.adk._actions.stage import recorded_outputs
from amends.adk._caller_state.snapshot import current_caller
from amends.adk._callers.restarted_nodes import failed_attempts, hidden_events
from amends.adk._callers.results import STATUSES, Outcome, outcome_state
from amends.adk._internals import calling_tools
from amends.adk._records.history import ToolCall, descendants, text_of, tool_calls
from amends.adk._records.keys import WRITTEN
from amends.adk._records.steps import Steps, digest, read_saga, slug
from amends.adk._restarts.turn_inputs import value_digest
from amends.adk._run import call_event, new_event
from amends.errors import AmendsError, SagaNotFoundError
from amends.results import Committed, Compensated
from amends.v1.saga_pb2 import Saga

if TYPE_CHECKING:
    from collections.abc import Callable

    from google.adk.agents.context import Context
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

    from amends._client.client import SagaClient
    from amends._client.client_driven.open_saga import OpenSaga

_REPLAYED = "ADK ran the call of its AgentTool again"
_PHASES: dict[type, str] = {Committed: "after_commit", Compensated: "after_rollback"}


@dataclass(frozen=True, slots=True)
class OuterCall:
    """The outermost tool call or node around a sequence's `AgentTool`."""

    sequence: BaseAgent
    ctx: InvocationContext
    caller: Context
    call: ToolCall | None
    is_direct: bool
    """Whether the model has called the sequence itself. Only then do equal arguments mean the same order."""
    is_hidden: bool = False
    """Whether the call came before the model's input. ADK may replay it, but the model does not see that result."""

    @classmethod
    def around(cls, sequence: BaseAgent, ctx: InvocationContext) -> OuterCall | None:
        if not (tools := calling_tools(ctx)):
            return None
        caller = tools[0]
        event = call_event(caller) if caller.function_call_id else None
        if event is None:
            is_callback = isinstance(caller.node, BaseAgent | None)  # Nothing tells its runs apart.
            return None if is_callback else cls(sequence, ctx, caller, None, is_direct=False)
        calls = [call for call in event.get_function_calls() if call.id == caller.function_call_id]
        is_direct = len(tools) == 1 and [call.name for call in calls] == [sequence.name]
        return cls(sequence, ctx, caller, ToolCall(event, calls[0]), is_direct)

    async def find_saga(self, client: SagaClient, open_saga: Callable[[str], OpenSaga]) -> tuple[str, Event | None]:
        """Return an unused saga id, or the id and the report of an earlier run's saga whose outcome must stand."""
        for earlier in self._forgotten():
            if earlier._entries():  # noqa: SLF001 - same class
                continue  # This run has already gone through that call's sagas.
            saga_id, report = await earlier._search(client, open_saga)  # noqa: SLF001 - same class
            if report:
                return saga_id, report
        return await self._search(client, open_saga)

    def _forgotten(self) -> list[OuterCall]:
        """Return the tool's earlier calls whose result the model does not see, those with equal arguments first."""
        current = self.call
        if current is None:
            return []
        _, hidden = self._hidden()
        if current.event.id in hidden:
            return []
        forgotten: list[OuterCall] = []
        for call in tool_calls(self.caller.session.events):
            if call.call.name != current.call.name or call.event.id == current.event.id:
                continue
            is_hidden = call.event.id in hidden
            if is_hidden or (_origin(call) == _origin(current) and self._is_dropped(call)):
                is_direct = self.is_direct and _is_equal(call, current)
                forgotten.append(replace(self, call=call, is_direct=is_direct, is_hidden=is_hidden))
        return sorted(forgotten, key=lambda earlier: not earlier.is_direct)

    def _is_dropped(self, call: ToolCall) -> bool:
        """Return whether ADK has left an interrupted call out. A tool's concurrent runs of an agent look the same."""
        return not (call.responded or call.is_question or current_caller())

    def _hidden(self) -> tuple[str, set[str]]:
        """Return an id of the restarts above the caller, and the ids of the events that they have hidden."""
        ctx = self.caller.get_invocation_context()
        restarts, hidden = hidden_events(ctx)
        failed = [event for events in failed_attempts(ctx).values() for event in events]
        return f"{restarts}:{len(failed)}", {event.id for event in (*hidden, *failed)}

    async def _search(self, client: SagaClient, open_saga: Callable[[str], OpenSaga]) -> tuple[str, Event | None]:
        """Go through this call's sagas. An open one rolls back, because its models have forgotten their steps.

        A rollback stands if agents may have told the user about it.
        """
        entries = self._entries()
        name = slug(self.sequence.name)
        while True:
            entries["count"] = entries.get("count", 0) + 1
            saga_id = f"{name}-{digest(self._identity(), entries['count'])}"
            try:
                await client.get(saga_id)
            except SagaNotFoundError:
                return saga_id, None
            async with open_saga(saga_id) as saga:
                recorded = await read_saga(saga)
                if recorded.state == Saga.STATE_RUNNING and not recorded.point_of_no_return_passed:
                    await saga.abort(_REPLAYED)
                saga.detach()
            outcome = await client.handle(name, saga_id).wait()
            if not isinstance(outcome, Compensated) or (self._after(outcome) and not _was_interrupted(outcome)):
                return saga_id, self._repeat_outcome(Steps(saga, recorded), outcome)

    def _repeat_outcome(self, steps: Steps, outcome: Outcome) -> Event:
        """Report the saga of an earlier run. Only the stages' outputs have survived its session."""
        status = STATUSES[type(outcome)]
        reason = ""
        if not self.is_direct:
            raise AmendsError(
                f"{self.sequence.name} did not start: {_REPLAYED}, whose saga {outcome.saga_id} has ended as {status}. "
                "This run may mean another order: let the model call the sequence itself, or make it a sub-agent"
            )
        if not isinstance(outcome, Committed):
            if getattr(self.sequence, "reraise", False):
                raise rollback_error(outcome)
            # A participant's message may quote a sensitive field. An abort's reason is already masked.
            message = "" if outcome.failure.step else outcome.failure.message
            reason = message or outcome.reason
        after = self._after(outcome)
        state = recorded_outputs([*self.sequence.sub_agents, *after], steps, self.ctx) | outcome_state(outcome, reason)
        lost = f"{_PHASES.get(type(outcome))} of saga {outcome.saga_id} may not have finished: {_REPLAYED}"
        actions = EventActions(state_delta={**state, "saga_after_error": lost if after else None})
        text = f"Saga {status.replace('_', ' ')} in an earlier run of this call. Nothing ran again."
        return _as_result(self.sequence, new_event(self.ctx, actions), text)

    def _after(self, outcome: Outcome) -> list[BaseAgent]:
        """Return the agents that follow an outcome. None follow a failed compensation."""
        phase = _PHASES.get(type(outcome), "")
        return getattr(self.sequence, phase, [])

    def _identity(self) -> str:
        caller = self.caller
        session = self.caller.session
        where = [self.call.event.id, self.call.call.id or ""] if self.call else [caller.node_path]
        return digest(session.app_name, session.user_id, session.id, caller.invocation_id, self.sequence.name, *where)

    def _entries(self) -> dict[str, Any]:
        """Return where this run of the caller counts the call's sagas."""
        attempt: str | int
        if self.call:
            attempt, _ = self._hidden()
        else:
            attempt = self.caller.attempt_count
        key = f"amends:{self._identity()}:{attempt}:{self.is_hidden}"
        return self.caller.get_invocation_context().agent_states.setdefault(key, {})


def _is_equal(call: ToolCall, other: ToolCall) -> bool:
    return (call.event.node_info.path, call.call.args) == (other.event.node_info.path, other.call.args)


def _origin(call: ToolCall) -> tuple[str | None, ...]:
    return call.event.invocation_id, call.event.node_info.path, call.event.branch, call.event.author


def _was_interrupted(outcome: Compensated) -> bool:
    """Return whether a saga rolled back only because its run stopped. No agent has then followed the outcome."""
    return outcome.reason == "IDLE_TIMEOUT" or outcome.failure.message in (_REPLAYED, "CancelledError", "GeneratorExit")


def written_in_tool(sequence: BaseAgent, ctx: InvocationContext, events: list[Event]) -> dict[str, Any]:
    """Return the change to `WRITTEN`, which keeps a later call from taking this saga's values for its caller's."""
    if not calling_tools(ctx):
        return {}
    changes = (event.actions.state_delta for event in events if event.author != sequence.name)
    digests = {key: value_digest(value) for change in changes for key, value in change.items()}
    if not digests:
        return {}
    by_sequence: dict[str, Any] = ctx.session.state.get(WRITTEN) or {}
    merged = {**by_sequence.get(sequence.name, {}), **digests}
    return {WRITTEN: {**by_sequence, sequence.name: merged}}


def result_for_schema(sequence: BaseAgent, ctx: InvocationContext, events: list[Event], rollback: str) -> Event | None:
    """Return a last event for an `AgentTool`, which raises unless the last text fits the last agent's schema."""
    author = _schema_author(sequence) if calling_tools(ctx) else ""
    if not author:
        return None
    if rollback:
        return _as_result(sequence, new_event(ctx, partial=True), rollback)
    texts = (event.content for event in reversed(events) if event.author == author and text_of(event))
    return new_event(ctx, partial=True, content=next(texts, None))


def _schema_author(sequence: BaseAgent) -> str:
    last = list(descendants([sequence]))[-1]
    return last.name if getattr(last, "output_schema", None) else ""


def _as_result(sequence: BaseAgent, event: Event, text: str) -> Event:
    if _schema_author(sequence):  # An `AgentTool` does not validate the message of an event without parts.
        return event.model_copy(update={"content": types.Content(role="model"), "error_message": text})
    return event.model_copy(update={"content": types.ModelContent(text)})

"""Ties a sequence inside an `AgentTool` to the call that runs it.

ADK gives each run of that call a new session. The sagas are therefore numbered by the call, so that the coordinator
shows what an earlier run has done.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from google.adk.agents.base_agent import BaseAgent
from google.adk.events import EventActions
from google.genai import types

from amends._client.handle import rollback_error
from amends.adk._agents import new_event
from amends.adk._given import calling_tools
from amends.adk._history import descendants, text_of
from amends.adk._results import STATUSES, Outcome, outcome_state
from amends.adk._run import call_event
from amends.adk._stage import recorded_outputs
from amends.adk._steps import Steps, digest, read_saga, slug
from amends.errors import AmendsError
from amends.results import Committed, Compensated
from amends.v1.saga_pb2 import Saga

if TYPE_CHECKING:
    from collections.abc import Callable

    from google.adk.agents.context import Context
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

    from amends._client.client import SagaClient
    from amends._client.open_saga import OpenSaga

_REPLAYED = "ADK ran the call of its AgentTool again"
_PHASES: dict[type, str] = {Committed: "after_commit", Compensated: "after_rollback"}


@dataclass(frozen=True, slots=True)
class OuterCall:
    """The outermost tool call or node around a sequence's `AgentTool`."""

    sequence: BaseAgent
    ctx: InvocationContext
    caller: Context
    identity: str
    is_direct: bool
    """Whether the model has called the sequence itself. Only then does each run of the call mean the same order."""

    @classmethod
    def around(cls, sequence: BaseAgent, ctx: InvocationContext) -> OuterCall | None:
        if not (tools := calling_tools(ctx)):
            return None
        caller, session, call = tools[0], tools[0].session, tools[0].function_call_id
        event = call_event(caller) if call else None
        if event is None and isinstance(caller.node, BaseAgent | None):  # Nothing tells a callback's runs apart.
            return None
        names = [each.name for each in event.get_function_calls() if each.id == call] if event else []
        where = [event.id, call or ""] if event else [caller.node_path]
        identity = digest(session.app_name, session.user_id, session.id, caller.invocation_id, sequence.name, *where)
        return cls(sequence, ctx, caller, identity, len(tools) == 1 and names == [sequence.name])

    async def find_saga(self, client: SagaClient, open_saga: Callable[[str], OpenSaga]) -> tuple[Steps, Outcome | None]:
        """Return an empty saga for this run, or an earlier run's saga with an outcome that must stand.

        A rollback stands if agents may have told the user about it. A saga that is still open rolls back first, because
        its models have forgotten their steps.
        """
        while True:
            async with open_saga(self._next_saga_id()) as saga:
                found = await read_saga(saga)
                is_open = found.state == Saga.STATE_RUNNING and not found.point_of_no_return_passed
                if is_open and found.intents:
                    await saga.abort(_REPLAYED)
                saga.detach()
                if is_open and not found.intents:
                    return Steps(saga, found), None
            outcome = await client.handle(slug(self.sequence.name), saga.saga_id).wait()
            if not isinstance(outcome, Compensated) or (self._after(outcome) and not _was_interrupted(outcome)):
                return Steps(saga, found), outcome

    def repeat_outcome(self, steps: Steps, outcome: Outcome) -> Event:
        """Report the saga of an earlier run. Only the stages' outputs have survived its session."""
        status, reason = STATUSES[type(outcome)], ""
        if not self.is_direct:
            raise AmendsError(
                f"{self.sequence.name} did not start: {_REPLAYED}, whose saga {outcome.saga_id} has ended as {status}. "
                "This run may mean another order: let the model call the sequence itself, or make it a sub-agent"
            )
        if not isinstance(outcome, Committed):
            if getattr(self.sequence, "reraise", False):
                raise rollback_error(outcome)
            # A participant's message may quote a sensitive field. An abort's reason is already masked.
            reason = outcome.reason if outcome.failure.step else outcome.failure.message or outcome.reason
        after = self._after(outcome)
        state = recorded_outputs([*self.sequence.sub_agents, *after], steps, self.ctx) | outcome_state(outcome, reason)
        lost = f"{_PHASES.get(type(outcome))} of saga {outcome.saga_id} may not have finished: {_REPLAYED}"
        actions = EventActions(state_delta={**state, "saga_after_error": lost if after else None})
        text = f"Saga {status.replace('_', ' ')} in an earlier run of this call. Nothing ran again."
        return _as_result(self.sequence, new_event(self.ctx, actions), text)

    def _after(self, outcome: Outcome) -> list[BaseAgent]:
        return getattr(self.sequence, _PHASES.get(type(outcome), ""), [])

    def _next_saga_id(self) -> str:
        """Return the first id that this run of the call has not used."""
        states = self.caller.get_invocation_context().agent_states
        entries = states.setdefault(f"amends:{self.identity}:{self.caller.attempt_count}", {})
        entries["count"] = entries.get("count", 0) + 1
        return f"{slug(self.sequence.name)}-{digest(self.identity, entries['count'])}"


def _was_interrupted(outcome: Compensated) -> bool:
    """Return whether a saga rolled back only because its run stopped. No agent has then followed the outcome."""
    return outcome.reason == "IDLE_TIMEOUT" or outcome.failure.message in (_REPLAYED, "CancelledError", "GeneratorExit")


def result_for_schema(sequence: BaseAgent, ctx: InvocationContext, events: list[Event], rollback: str) -> Event | None:
    """Return a last event for an `AgentTool`, which raises unless the last text fits the last agent's schema."""
    if not (calling_tools(ctx) and (author := _schema_author(sequence))):
        return None
    if rollback:
        return _as_result(sequence, new_event(ctx, partial=True), rollback)
    texts = (each.content for each in reversed(events) if each.author == author and text_of(each))
    return new_event(ctx, partial=True, content=next(texts, None))


def _schema_author(sequence: BaseAgent) -> str:
    last = list(descendants([sequence]))[-1]
    return last.name if getattr(last, "output_schema", None) else ""


def _as_result(sequence: BaseAgent, event: Event, text: str) -> Event:
    if _schema_author(sequence):  # An `AgentTool` does not validate the message of an event without parts.
        return event.model_copy(update={"content": types.Content(role="model"), "error_message": text})
    return event.model_copy(update={"content": types.ModelContent(text)})

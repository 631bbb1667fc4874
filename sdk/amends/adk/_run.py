"""The saga that a `SagaSequence` shares with its agents and tools."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

from google.adk.errors import StaleSessionError
from google.adk.events import Event, EventActions

from amends._client.client_driven.effect import describe
from amends.adk._payloads.values import secrets_in
from amends.adk._records.history import History, Progress, text_of
from amends.adk._records.keys import REMARKS, STATE_KEYS
from amends.adk._records.steps import Steps, call_digest
from amends.adk._restarts.skipped_steps import Restarts
from amends.errors import AmendsError, CoordinatorUnavailableError, DriverReplacedError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.context import Context
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.models.llm_request import LlmRequest
    from google.adk.sessions import BaseSessionService, Session
    from google.genai import types

    from amends._client.client import SagaClient
    from amends._client.client_driven.open_saga import OpenSaga
    from amends.adk._caller_state.snapshot import Given


_SHORTEST_SECRET = 3  # Shorter texts occur in any sentence.


class NotInSagaError(AmendsError):
    """A tool, a stage or `current_saga()` was used without an open saga. Put the agent under a `SagaSequence`."""


@dataclass(slots=True)
class Turn:
    """One agent's turn, from its start to its end."""

    agent: BaseAgent
    context: Context
    """The context of its `before_agent_callback`."""
    seen: bool = False
    """Whether one of its events has been observed. Only the first one shows whether a callback has skipped it."""
    skipped: bool = False
    worked: bool = False
    """Whether it has called a model, a tool or another agent."""
    streaming: bool = False
    """Whether its last event was partial."""
    tools: set[str] = field(default_factory=set[str])
    """The tools that it has called."""
    request: LlmRequest | None = None
    """Its latest request to the model. The callbacks change it in place."""
    prompt: list[str] | None = None
    """The texts of its first request before the callbacks, until the response."""
    texts: list[str] = field(default_factory=list[str])
    """The texts of `request` before the callbacks."""
    response: str = ""
    """The digest of the model's latest response before the callbacks."""
    stored_before: int | None = None
    """In a tool: how many of its events were stored before its latest request. None if the model answered nothing."""
    is_supplied: bool = False
    """See `SUPPLIED`."""
    remarks: list[str] = field(default_factory=list[str])
    """The ids of its events that have only text."""
    is_repeat: bool = False
    """Whether ADK has started it again after its end."""
    ended: bool = False


@dataclass(slots=True)
class Delegate:
    """A running tool call, for the agents that it runs in a session of their own. An `AgentTool` does that."""

    call: str
    """The digest of the outermost call. A crash loses the other session, and with it the identity of inner calls."""
    actions: EventActions
    """The actions of that call's response."""
    is_confirmed: bool
    """Whether the user has approved the call."""
    answered: list[Event]
    """The `answered_events` of the models that have made this call and the calls around it."""
    required: dict[str, str]
    """The names of the sequence's `required_tools` among this call and the calls around it, by call."""
    events: list[Event] = field(default_factory=list["Event"])
    turns: list[Turn] = field(default_factory=list[Turn])
    """The turns of the agents that the call has started."""


@dataclass(frozen=True, slots=True)
class Requester:
    """Where the user's own code has requested a step."""

    owner: BaseAgent | None
    """The agent whose own code or `before_agent_callback` seemed to be running."""
    running: tuple[BaseAgent, ...]
    """The agents that had started and not ended, outermost first."""


@dataclass(slots=True)
class Run:
    """A run of the agents of a sequence, or of those that follow its outcome."""

    ctx: InvocationContext
    agents: list[BaseAgent]
    client: SagaClient
    steps: Steps
    history: History
    """The events of `agents`."""
    whole: History
    """The events since the saga began."""
    cannot_pause: str
    """Why ADK could not resume this run after a question, if it could not."""
    live: bool
    given: Given
    progress: Progress = field(default_factory=Progress)
    restarts: Restarts = field(default_factory=Restarts)
    failure: Exception | str | None = None
    """The first reason to roll back. It is kept here because an ADK callback can swallow an exception."""
    abort_request: object = None
    """What its tools and callbacks have last assigned to `saga_abort`."""
    halted: bool = False
    """Whether the agents must stop at once to wait for the user."""
    turns: dict[tuple[str, str | None, str], Turn] = field(default_factory=dict[tuple[str, str | None, str], Turn])
    """The latest turn of each agent, by invocation, branch and name."""
    delegated: list[Event] = field(default_factory=list["Event"])
    """The events of the agents that tools have run in other sessions."""
    unrecorded: dict[str, Requester] = field(default_factory=dict[str, Requester])
    """The steps of custom agents and callbacks that no event lists under `OWN_STEPS` yet."""
    tool_steps: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """See `TOOL_STEPS`."""
    unrecorded_calls: set[str] = field(default_factory=set[str])
    """The calls whose entry in `tool_steps` no event holds yet."""
    asked: dict[str, str] = field(default_factory=dict[str, str])
    """The stage behind each question of this run, by the question's id. A custom agent can drop the event."""
    staged: dict[str, dict[str, str | None]] = field(default_factory=dict[str, dict[str, str | None]])
    """The steps that each stage has called in this run, with their branches."""
    sensitive_error: Exception | None = None
    """An exception whose text may quote a sensitive field."""

    requested: set[str] = field(default_factory=set[str])
    """The steps that this run has requested."""
    read: set[str] = field(default_factory=set[str])
    """The state keys that this run's stages, `pivot` and `then` have asked for."""
    raised: set[tuple[str, str | None]] = field(default_factory=set[tuple[str, str | None]])
    """The agent and id of each tool call that has raised an exception. A custom agent can handle it."""
    reached: set[tuple[str, str | None]] = field(default_factory=set[tuple[str, str | None]])
    """The agent and id of each call that has reached its `saga_tool`. A callback can answer in the tool's place."""
    adopted: dict[str, BaseAgent] = field(default_factory=dict[str, "BaseAgent"])
    """The agents outside `sub_agents` that this run has reached, and those below them."""
    started: dict[int, BaseAgent] = field(default_factory=dict[int, "BaseAgent"])
    """Each agent that this run has started, by `id`. Those of a tool's runner count too."""
    unrecorded_plans: list[tuple[Any, str]] = field(default_factory=list[tuple[Any, str]])
    """The `output_schema` of each agent that has started or answered since the last stored event, with its text."""
    known: set[str] = field(default_factory=set[str])
    """The ids of the events that this run has read or written, shared with its `Place`."""
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while an event is stored. Some session services take two concurrent writes for a conflict."""

    @property
    def is_strict(self) -> bool:
        """Whether a skipped step rolls the saga back. An earlier release did not record which steps are finished."""
        return getattr(self.sequence, "resume", None) == "rerun" and self.lists_own_steps

    @property
    def sequence(self) -> BaseAgent:
        return cast("BaseAgent", self.ctx.agent)

    @property
    def is_decided(self) -> bool:
        return self.history is not self.whole

    @property
    def saga(self) -> OpenSaga:
        if self.is_decided:
            raise NotInSagaError("the saga has ended: in after_commit and after_rollback, call steps with saga_stage")
        return self.steps.saga

    @property
    def lists_own_steps(self) -> bool:
        """Whether the events list the steps of the user's code. Those of an earlier release do not."""
        return STATE_KEYS in (self.whole.first.custom_metadata or {})

    @property
    def is_cut_off(self) -> bool:
        """Whether the run has failed and cannot roll back. A later run may continue the saga."""
        causes = (CoordinatorUnavailableError, DriverReplacedError, StaleSessionError)
        return not self.is_decided and isinstance(self.failure, causes)

    def is_below(self, name: str, agent: str) -> bool:
        """Return whether `name` is `agent` or runs under it, even outside `sub_agents`."""
        parent = self.adopted.get(agent) or self.sequence.find_agent(agent)
        if parent and parent.find_agent(name):
            return True
        return agent in dict(self.restarts.paths.get(name, ()))

    def redact(self, text: str) -> str:
        """Mask the responses' sensitive values in a text that a model may read."""
        secrets = {secret for response in self.steps.responses().values() for secret in secrets_in(response)}
        maskable = (secret for secret in secrets if len(secret) >= _SHORTEST_SECRET)
        for secret in sorted(maskable, key=len, reverse=True):
            text = text.replace(secret, "***")
        return text

    def turn_of(self, context: Context) -> Turn | None:
        return self.turns.get((context.invocation_id, context.branch, context.agent_name))

    def repeated_turn(self) -> str:
        """Return a reason to refuse a new step, if ADK is running a finished turn again."""
        advice = "make it a sub-agent of the sequence or of a SequentialAgent"
        for turn in self.turns.values():
            if turn.is_repeat and not turn.ended:
                return f"ADK started {turn.agent.name} again after it had finished: {advice}"
        return ""

    def delegate_of(self, session: Session) -> Delegate | None:
        return None if session is self.ctx.session else DELEGATE.get()

    async def fail(self, failure: Exception | str) -> None:
        """Roll back before the session can record the failure as handled, so that no crash and resume forgets it."""
        first = self.failure or failure
        self.failure = first
        if self.is_decided or self.is_cut_off:
            return
        try:
            if self.saga.outcome is None:
                reason = self.redact(first) if isinstance(first, str) else describe(first)
                await self.saga.abort(reason)
        except DriverReplacedError as error:  # The run that continues the saga decides.
            self.failure = error
            raise

    async def share_with(self, events: AsyncGenerator[Event]) -> AsyncGenerator[Event]:
        """Make this the current run while `events` executes. The variable must not leak to the consumer at a yield."""
        async with aclosing(events):
            while True:
                token = CURRENT.set(self)
                try:
                    event = await anext(events, None)
                finally:
                    CURRENT.reset(token)
                if event is None:
                    return
                yield event


CURRENT: ContextVar[Run | None] = ContextVar("amends_adk_run", default=None)
DELEGATE: ContextVar[Delegate | None] = ContextVar("amends_adk_delegate", default=None)


def current_run() -> Run:
    if (run := CURRENT.get()) is None:
        raise NotInSagaError("there is no open saga: run this agent as a descendant of a SagaSequence")
    return run


def current_saga() -> OpenSaga:
    """Return the saga of the enclosing `SagaSequence`, for your own tools, callbacks and agents.

    Add steps with its `call`, `effect` and `on_compensated`. Their names must match `[a-z][a-z0-9_]{0,63}`, so convert
    data such as `TEA-42` to `tea_42` first.
    """
    return current_run().saga


def labels_of(ctx: InvocationContext) -> dict[str, str]:
    return {"adk.session": ctx.session.id[:256], "adk.invocation": ctx.invocation_id[:256]}


def call_event(context: Context) -> Event | None:
    """Find the event that holds a running tool's call."""
    for event in reversed(context.session.events):
        if event.branch == context.branch and _running_calls(event, context):
            return event
    return None


def _running_calls(event: Event, context: Context) -> list[types.FunctionCall]:
    """Return an event's calls that have the id of a running tool's call. A provider can give several calls one id."""
    return [call for call in event.get_function_calls() if call.id == context.function_call_id]


def written(arguments: dict[str, Any], context: Context) -> dict[str, Any]:
    """Return the arguments as the model wrote them. A callback may have added values that differ on each attempt."""
    event = call_event(context)
    calls = _running_calls(event, context) if event else []
    if len(calls) != 1:
        return arguments
    return calls[0].args or {}


def calls_in_turn(context: Context) -> frozenset[str]:
    """Return the digests of the calls that a running tool's agent has made since it last answered or ended."""
    calls = {identify(context)}
    remarks = set[str]()
    turn_key = (context.invocation_id, context.agent_name, context.branch)
    for event in reversed(context.session.events):
        if (event.invocation_id, event.author, event.branch) == turn_key:
            is_answer = text_of(event) and not event.get_function_calls() and event.id not in remarks
            if event.actions.end_of_agent or is_answer:
                break
            remarks.update((event.custom_metadata or {}).get(REMARKS, ()))
            calls |= {call_digest(event.id, call.id) for call in event.get_function_calls()}
    return frozenset(calls)


def identify(context: Context) -> str:
    """Return the digest of a running tool's call, or of the outermost call around it."""
    if delegate := current_run().delegate_of(context.session):
        return delegate.call
    if event := call_event(context):
        return call_digest(event.id, context.function_call_id)
    return call_digest(context.node_path, context.function_call_id)  # The tool is a workflow's node.


def new_event(ctx: InvocationContext, actions: EventActions | None = None, **fields: Any) -> Event:
    author = cast("BaseAgent", ctx.agent).name
    actions = actions or EventActions()
    return Event(invocation_id=ctx.invocation_id, author=author, branch=ctx.branch, actions=actions, **fields)


async def append_event(service: BaseSessionService, session: Session, event: Event) -> None:
    """Finish the write even if the caller is cancelled. A session that misses its own commit is stale for good."""
    write = asyncio.create_task(service.append_event(session, event), name="amends-adk-append")
    try:
        await asyncio.shield(write)
    except asyncio.CancelledError:
        await asyncio.gather(write, return_exceptions=True)
        raise

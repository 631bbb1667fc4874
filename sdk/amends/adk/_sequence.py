"""`SagaSequence`: an ADK agent that runs its sub-agents in one client-driven saga."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, nullcontext
from datetime import timedelta
from typing import Any

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.invocation_context import InvocationContext
from google.adk.agents.loop_agent import LoopAgent  # pyright: ignore[reportDeprecated] - pipelines still use it
from google.adk.events import Event, EventActions
from google.genai import types
from pydantic import Field

from amends._client.client import SagaClient
from amends._client.handle import rollback_error
from amends._client.open_saga import OpenSaga
from amends._client.step_requests import DeferredStep
from amends._definition.methods import Call, check_call
from amends.adk._run import CURRENT, Run, digest, slug
from amends.errors import AmendsError, StepRejected
from amends.results import Committed, Compensated, CompensationFailed
from amends.v1.saga_pb2 import Intent, Saga

log = logging.getLogger("amends.adk")

STATUSES = {Committed: "committed", Compensated: "compensated", CompensationFailed: "compensation_failed"}


class SagaSequence(BaseAgent):
    """Runs its sub-agents in order, and undoes their `saga_tool` calls, newest first, if one of them fails.

    An exception, an error event, an escalation or a truthy `saga_abort` state key starts the rollback. The coordinator
    runs the compensations, so they need neither a model nor this process. The last event sets the state keys
    `saga_status` ("committed", "compensated" or "compensation_failed") and `saga_reason`.
    """

    coordinator: SagaClient | str = Field(exclude=True)
    """An open client, or an address to connect to for each run."""
    required_tools: Sequence[str] = ()
    """Names of saga tools. The saga rolls back unless each has succeeded, because a model can skip a tool."""
    pivot: Callable[[Mapping[str, Any]], Call[Any, Any]] | None = Field(default=None, exclude=True)
    """Builds, from the session state, a step that follows the agents and cannot be undone. It may be rejected."""
    then: Callable[[Mapping[str, Any]], Sequence[Call[Any, Any]]] | None = Field(default=None, exclude=True)
    """Builds the last steps, such as notifications. Each is retried until it succeeds."""
    reraise: bool = False
    """After the last event of a rollback, raise the exception, else `SagaCompensated` or `SagaCompensationFailed`."""
    idle_timeout: timedelta = timedelta(minutes=1)
    """The saga rolls back if this process is dead, or the invocation is paused, for this long."""
    saga_timeout: timedelta | None = None
    """The saga rolls back if it has not reached its point of no return in this time. Default: 1 h."""

    async def _run_async_impl(self, ctx: InvocationContext) -> AsyncGenerator[Event]:
        """Implement ADK's hook for custom agents."""
        if ctx.end_of_agents.get(self.name):
            return  # A resumed parent must not start a second saga.
        outer = CURRENT.get()
        async with aclosing(self._join(ctx, outer) if outer else self._run_saga(ctx)) as events:
            async for event in events:
                yield event

    async def _run_saga(self, ctx: InvocationContext) -> AsyncGenerator[Event]:
        given, error = self.coordinator, None
        async with SagaClient(given) if isinstance(given, str) else nullcontext(given) as client:
            run = Run(self._open(ctx, client))
            try:
                async with run.saga, aclosing(self._drive(ctx, client, run)) as events:
                    async for event in events:
                        yield event
            except Exception as raised:
                if run.saga.outcome is None or isinstance(run.saga.outcome, Committed):
                    raise  # No rollback is confirmed, so no event may report one.
                error = raised
        if (outcome := run.saga.outcome) is None:
            return  # paused
        reason = "" if isinstance(outcome, Committed) else outcome.failure.message or outcome.reason
        if isinstance(error, StepRejected):
            reason = f"StepRejected: {error}"  # The abort's reason lacks the participant's message.
        last = self._end(ctx, saga_status=STATUSES[type(outcome)], saga_reason=reason, saga_abort=None)
        if reason:  # Otherwise the conversation would end with an agent's claim of success.
            last.content = types.ModelContent(f"Saga {STATUSES[type(outcome)].replace('_', ' ')}: {reason}")
        if error is not None and not isinstance(error, AmendsError):
            log.warning("saga %s rolled back after an exception", outcome.saga_id, exc_info=error)
            last.actions.state_delta["saga_reason"] = (
                f"{type(error).__name__}: {error}"  # The ledger has only its type.
            )
        yield last
        if self.reraise and not isinstance(outcome, Committed):
            raise error or rollback_error(outcome)

    def _open(self, ctx: InvocationContext, client: SagaClient) -> OpenSaga:
        # A loop can run this agent several times in one invocation.
        finished = sum(each.state_delta.get("saga_status") in STATUSES.values() for each in self._history(ctx))
        identity = digest(ctx.app_name, ctx.user_id, ctx.session.id, ctx.invocation_id, self.name, finished)
        return client.open(
            saga_id=f"{slug(self.name)}-{identity}",
            name=slug(self.name),
            labels={"adk.session": ctx.session.id[:256], "adk.invocation": ctx.invocation_id[:256]},
            idle_timeout=self.idle_timeout,
            timeout=self.saga_timeout,
            resume=True,
        )

    async def _drive(self, ctx: InvocationContext, client: SagaClient, run: Run) -> AsyncGenerator[Event]:
        """Run the agents, then commit, abort or pause the saga."""
        saga = run.saga
        if not any(each.state_delta.get("saga_id") == saga.saga_id for each in self._history(ctx)):
            state: dict[str, Any] = {"saga_id": saga.saga_id, "saga_status": "running", "saga_reason": ""}
            yield self._event(ctx, EventActions(state_delta={**state, "saga_abort": None}))
        elif (await client.get(saga.saga_id)).state not in (Saga.STATE_RUNNING, Saga.STATE_COMMITTED):
            await saga.abort()  # It rolled back while the invocation was paused.
            return
        try:
            async with aclosing(self._run_agents(ctx, run)) as events:
                async for event in events:
                    yield event
        except GeneratorExit:
            if run.paused:  # The caller stopped reading at the event that asks for input.
                saga.detach()
            raise
        if run.paused and not run.abort_reason:
            saga.detach()
        elif reason := run.abort_reason or await self._missing_tools(client, saga):
            await saga.abort(reason)
        else:
            calls = self.then(ctx.session.state) if self.then else ()
            then = [_defer(saga, call, number) for number, call in enumerate(calls, 1)]
            await saga.commit(pivot=_defer(saga, self.pivot(ctx.session.state), 0) if self.pivot else None, then=then)

    async def _join(self, ctx: InvocationContext, run: Run) -> AsyncGenerator[Event]:
        """Run inside an enclosing sequence's saga. A saga of its own could commit before the outer one fails."""
        if self.pivot or self.then or self.required_tools:
            raise ValueError(f"{self.name} is nested: set pivot, then and required_tools on the outer SagaSequence")
        async with aclosing(self._run_agents(ctx, run)) as events:
            async for event in events:
                yield event
        if not run.paused:
            yield self._end(ctx)

    async def _run_agents(self, ctx: InvocationContext, run: Run) -> AsyncGenerator[Event]:
        finished: list[str] = []
        for each in self._history(ctx):
            finished = [] if each.end_of_agent else (each.agent_state or {}).get("finished", finished)
        for agent in [each for each in self.sub_agents if each.name not in finished]:
            async with aclosing(run.share_with(agent.run_async(ctx))) as events:
                async for event in events:
                    run.paused |= ctx.is_resumable and ctx.should_pause_invocation(event)
                    yield event
                    if _must_stop(ctx, run, self._failure_in(ctx, event)):
                        return
            if _must_stop(ctx, run, "") or run.paused:
                return
            finished = [*finished, agent.name]
            if ctx.is_resumable:
                yield self._event(ctx, EventActions(agent_state={"finished": finished}))

    def _failure_in(self, ctx: InvocationContext, event: Event) -> str:
        if event.error_code:
            return f"{event.author} failed: {event.error_message or event.error_code}"
        if event.actions.escalate and not self._is_in_loop(event.author):
            parts = (event.content.parts or []) if event.content else []
            return ": ".join([f"{event.author} escalated", *(part.text for part in parts if part.text)])
        if not ctx.is_resumable and event.long_running_tool_ids:
            return f"{event.author} paused, but the app is not resumable"
        return ""

    def _is_in_loop(self, name: str) -> bool:
        """Return whether an agent is inside a nested `LoopAgent`, where an escalation only ends the loop."""
        agent = self.find_sub_agent(name)
        while agent is not None and agent.name != self.name:
            if isinstance(agent := agent.parent_agent, LoopAgent):  # pyright: ignore[reportDeprecated] - see the import
                return True
        return False

    async def _missing_tools(self, client: SagaClient, saga: OpenSaga) -> str:
        if not self.required_tools:
            return ""
        intents, done = (await client.get(saga.saga_id)).intents, (Intent.STATE_SUCCEEDED, Intent.STATE_RESOLVED)
        called = {each.step.rpartition("_")[0] for each in intents if each.state in done}
        missing = [name for name in self.required_tools if slug(name) not in called]
        return f"required tools did not succeed: {', '.join(missing)}" if missing else ""

    def _history(self, ctx: InvocationContext) -> list[EventActions]:
        own = (ctx.invocation_id, self.name)
        return [each.actions for each in ctx.session.events if (each.invocation_id, each.author) == own]

    def _end(self, ctx: InvocationContext, **state: Any) -> Event:
        if ctx.is_resumable:
            ctx.set_agent_state(self.name, end_of_agent=True)
        return self._event(ctx, EventActions(state_delta=state, end_of_agent=ctx.is_resumable or None))

    def _event(self, ctx: InvocationContext, actions: EventActions) -> Event:
        return Event(invocation_id=ctx.invocation_id, author=self.name, branch=ctx.branch, actions=actions)


def _must_stop(ctx: InvocationContext, run: Run, failure: str) -> bool:
    """Raise a tool's exception, or record a reason to abort and return whether there is one."""
    if run.error is not None:
        raise run.error
    if requested := ctx.session.state.get("saga_abort"):
        failure = "saga_abort was set" if requested is True else str(requested)
    if ctx.is_aborted:
        failure = "the invocation was aborted"
    run.abort_reason = run.abort_reason or failure
    return bool(run.abort_reason)


def _defer(saga: OpenSaga, call: Call[Any, Any], number: int) -> DeferredStep[Any]:
    check_call(call, "SagaSequence's pivot or then")
    return saga.defer(f"{slug(call.method.descriptor.name)}_{number}", call)

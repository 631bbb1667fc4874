"""`saga_stage`: an agent without a model that calls one step."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache
from itertools import count, dropwhile, takewhile
from typing import TYPE_CHECKING, Any

from google.adk.agents.base_agent import BaseAgent
from google.adk.events import Event, EventActions
from google.adk.tools.tool_confirmation import ToolConfirmation
from google.genai import types
from pydantic import Field

from amends._client.added_steps.step_requests import DeferOptions
from amends._client.handle import action_intent, unpack
from amends._definition.payloads import from_message
from amends.adk._actions.approvals import check_unedited
from amends.adk._internals import CALL_ID_PREFIX, CONFIRMATION, ORIGINAL_CALL, TOOL_CONFIRMATION
from amends.adk._payloads.arguments import InvalidInputError
from amends.adk._payloads.protobuf import Json
from amends.adk._payloads.values import canonical
from amends.adk._records.history import writes
from amends.adk._records.keys import READ, STEP
from amends.adk._records.outputs import SOURCE, output_delta
from amends.adk._records.steps import Action, Request, Result, Steps, call_of, digest, read_saga, slug, stage_digest
from amends.adk._replay.finished_turns import check_repeat
from amends.adk._replay.own_steps import open_turns, record_dropped
from amends.adk._replay.past_events import stage_event
from amends.adk._replay.past_state import replay
from amends.adk._replay.turn_matching import assume_sent, cancel_turn, note_replay, reuse_step
from amends.adk._restarts.reruns import ADVICE, CODE, SAME_ITEMS, fact
from amends.adk._restarts.skipped_steps import custom_children
from amends.adk._run import Run, current_run, labels_of, new_event
from amends.adk._stale_input import FreshState, StaleInputError, is_run_of, output_keys
from amends.errors import AmendsError, DefinitionError, DriverReplacedError, SagaNotRunningError
from amends.v1.saga_pb2 import Saga

if TYPE_CHECKING:
    from google.adk.agents.invocation_context import InvocationContext
    from google.protobuf.message import Message

    from amends._client.client_driven.open_saga import OpenSaga
    from amends._definition.calls.methods import MethodLike

_Changes = list[tuple[object, object]]
"""The old and the new value of each difference between two requests."""
FOLLOW_UP_WAIT = timedelta(minutes=1)
_MAX_UNUSED_APPROVALS = 2
_DIGITS = re.compile(r"\d+")
_FOLLOW_UP_OPTIONS = {"lookup", *DeferOptions.__optional_keys__}


def saga_stage(
    step: MethodLike[Any, Any],
    *,
    input_key: str = "",
    request: Callable[[Mapping[str, Any]], object] | None = None,
    output_key: str = "",
    name: str = "",
    require_confirmation: bool = False,
    **options: Any,
) -> BaseAgent:
    """Make a step an agent for a `SagaSequence`. It has no model: it validates its input and calls the step once.

    Input that is invalid, or left over from an earlier invocation, rolls the saga back. So does a rejection.

    The stage reads a value as it was last changed, so a callback, a plugin or a custom agent can correct a plan. It
    validates a changed plan again, but not an unchanged plan or response, so a validator changes a value only once. If
    the key's writer is in the same loop, each turn needs a new value.

    A confirmation shows the request with its generated defaults in `originalFunctionCall.args` of ADK's
    `adk_request_confirmation` call. The approved request is the one that runs. Sensitive fields are not shown, so such
    a request is built again after the answer. If it then differs in a visible field, the stage asks again.

    Args:
        step: A step written in Python, or a `Method`.
        input_key: The session state key that holds the request, as a dict or as JSON text. After the outcome, plain
            text also fills a request that has one required field. This invocation must have written the key.
        request: Builds the request from the session state, in place of `input_key`. It may return a dict.
        output_key: A session state key that receives the response.
        name: The agent's name. Default: the step's name. A sequence numbers equal names, as in "reserve_2".
        require_confirmation: Pause until the user approves the request. A refusal rolls the saga back.
        **options: Passed to `OpenSaga.call`, for example `read_only=True` or `timeout=`.

    Raises:
        DefinitionError: The stage needs exactly one of `input_key` and `request`. `SagaSequence` raises it if a stage
            in `sub_agents` has no compensation and is not read-only.
    """
    action = Action("saga_stage", step, name, options)
    has_both = input_key and request
    lacks_input = not (input_key or request) and action.arguments.message.DESCRIPTOR.fields
    if has_both or lacks_input:
        raise DefinitionError(f"stage {action.name} needs either input_key or request")
    if request is not None and not callable(request):  # pyright: ignore[reportUnnecessaryComparison] - untyped callers
        raise DefinitionError(f"stage {action.name}: request must be a function of the session state")
    return SagaStage(
        name=action.name,
        description=action.description,
        action=action,
        input_key=input_key,
        request=request,
        output_key=output_key,
        require_confirmation=require_confirmation,
        is_named_by_step=not name,
    )


class SagaStage(BaseAgent):
    """See `saga_stage`."""

    action: Action = Field(exclude=True)
    input_key: str
    request: Callable[[Mapping[str, Any]], object] | None = Field(exclude=True)
    output_key: str
    require_confirmation: bool
    is_named_by_step: bool

    async def _run_async_impl(self, ctx: InvocationContext) -> AsyncGenerator[Event]:
        """Implement ADK's hook for custom agents."""
        run = current_run()
        try:
            await _load_follow_ups(run)
            request = self._request(run, ctx)
            if run.is_decided:
                reused = await self._sent_step(run, ctx, request)
            else:
                reused = await self._repeated_step(run, ctx, request)
            event = None if reused else await self._ask_or_call(run, ctx, request)
        except (InvalidInputError, StaleInputError) as error:
            invalid = InvalidInputError(run.redact(f"stage {self.name} did not run: {error}"))
            await run.fail(invalid)
            raise invalid from None
        except Exception as error:
            await run.fail(error)
            raise
        if event:
            yield event
            await record_dropped(run, ctx, event)
        elif copy := stage_event(run, reused):
            yield copy

    _run_live_impl = _run_async_impl

    async def _ask_or_call(self, run: Run, ctx: InvocationContext, request: Request) -> Event:
        self._check_replay(run, ctx, request)
        if not run.is_decided:
            check_repeat(run, request)
        ready = self._confirmed(run, ctx, request)
        if isinstance(ready, Event):
            self._check_approvals(run)
            return ready
        return await self._call(run, ctx, ready)

    async def differences(self, run: Run, ctx: InvocationContext, earlier: Event) -> _Changes | None:
        """Compare the request with that of a finished run of this stage. Return None if it cannot be built."""
        events = [event for event in run.history.events() if event.id not in run.restarts.loaded]
        if self.request is None and not any(writes(event, self.input_key) for event in events):
            return []
        return await self._compare(run, ctx, earlier, {event.id for event in events})

    async def _compare(self, run: Run, ctx: InvocationContext, earlier: Event, kept: set[str]) -> _Changes | None:
        """Compare on the state that `earlier` saw, changed only by the custom callers and the `kept` events."""
        step = _step_in(earlier)
        callers = run.restarts.custom_callers(self.name)
        if run.is_decided:
            await _load_follow_up(run, step)
        later = dropwhile(lambda event: event.id != earlier.id, run.history.events())
        dropped = {event.id for event in later if event.author not in callers} - kept
        past = _without(run, dropped)
        ctx = ctx.model_copy(update={"session": past.ctx.session})
        with suppress(Exception):
            request = self._request(past, ctx)
            return self._differences(run, request, step, lambda: self._request(past, ctx).build())
        return None

    def _differences(self, run: Run, request: Request, step: str, again: Callable[[], Message]) -> _Changes:
        """Compare a request with a step's. Values that change on each call are no difference, but a doubt."""
        changes = run.steps.differences(request, step, again)
        if not (changes or run.steps.is_equal(request, step, None)):
            for name in custom_children(run.restarts.paths[self.name]):
                run.restarts.doubts.of[name].is_varying = True
        return changes

    async def _sent_step(self, run: Run, ctx: InvocationContext, request: Request) -> str:
        """Return the step with which an earlier run has sent this request after the outcome, or "".

        Raises:
            AmendsError: The request may be a sent one with another draft or time.
        """
        sent = [event for event in run.restarts.sent if event.author == self.name and not request.delegated]
        again = cache(lambda: self._request(run, ctx).build())
        for event in sent:
            step = _step_in(event)
            await _load_follow_up(run, step)
            if not self._differences(run, request, step, again):
                run.restarts.sent.remove(event)
                assume_sent(run, custom_children(run.restarts.paths[self.name]))
                cancel_turn(run, self.name)
                return step
        for event in sent:
            changes = await self._compare(run, ctx, event, set())
            if all(_DIGITS.sub("", str(old)) == _DIGITS.sub("", str(new)) for old, new in changes or ()):
                problem = "only digits differ from" if changes else "its request may repeat"
                raise AmendsError(f"{self.name} started again, and {problem} a request that it has sent: {ADVICE}")
        return ""

    def _check_replay(self, run: Run, ctx: InvocationContext, request: Request) -> None:
        """Refuse to send a recorded request in place of another item's."""
        note_replay(run, request)
        if run.is_decided and (reason := run.repeated_turn()):
            raise AmendsError(reason)
        if run.is_decided or request.delegated or not run.restarts.custom_callers(self.name):
            return
        step = run.steps.step_of(request)
        if step and self._differences(run, request, step, lambda: self._request(run, ctx).build()):
            raise AmendsError(f"stage {self.name} started again with another request than step {step}: {SAME_ITEMS}")
        finished = {_step_in(event) for event in run.restarts.sent} | run.restarts.received
        if step in finished and not self.action.options.get("read_only"):  # A retry, or a dropped event.
            run.restarts.reruns.reused.update(open_turns(run))

    def _check_approvals(self, run: Run) -> None:
        """Refuse to ask a third time. Each answer restarts the custom agents above, which may change the request."""
        since = takewhile(lambda event: not is_run_of(self, event), reversed(run.history.events()))
        asked = {call.id for event in since if event.author == self.name for call in event.get_function_calls()}
        if len(asked) >= _MAX_UNUSED_APPROVALS and (callers := run.restarts.custom_callers(self.name)):
            advice = SAME_ITEMS if run.is_strict else ADVICE
            raise AmendsError(
                f"{callers[-1]} started again, and {self.name} has another request after each approval: {advice}"
            )

    async def _repeated_step(self, run: Run, ctx: InvocationContext, request: Request) -> str:
        """Return the step of a finished turn whose request a rerun repeats, or "". The stage then stores no event."""
        reruns = run.restarts.reruns
        around = reruns.around(open_turns(run))
        if not around:
            return ""
        is_own_turn = [rerun.agent for rerun in around] == [self.name]
        asked = run.asked  # `_confirmed` records its question, but this one is not sent.
        run.asked = {}
        is_approved = self.require_confirmation and isinstance(self._confirmed(run, ctx, request), Request)
        run.asked = asked
        again = cache(lambda: self._request(run, ctx).build())
        result = await reuse_step(run, request, again, may_be_due=is_approved or not is_own_turn)
        if not result:
            if any(rerun.agent in run.restarts.kept for rerun in around) and again() == request.build():
                reruns.add([rerun.agent for rerun in around], fact(CODE, self.name, request.call))
            return ""
        if self.output_key:
            await replay(run, self.name, output_delta(self.output_key, result, ctx.session.state))
        if is_own_turn:
            reruns.left[self.name] -= 0 if reruns.is_judged(around[0]) else 1
            cancel_turn(run, self.name)
        return result.step

    def _confirmed(self, run: Run, ctx: InvocationContext, request: Request) -> Request | Event:
        """Return the request that the user has approved, or else a request for confirmation in ADK's format.

        Every answer here is an approval: `run_agents` fails on a decline before any agent runs.
        """
        if not self.require_confirmation or (not run.is_decided and run.steps.step_of(request)):
            return request
        id_prefix = f"{CALL_ID_PREFIX}{digest(run.steps.saga.saga_id, request.call, canonical(request.written))}"
        answered = {call.call.id: call for call in run.history.calls() if call.answer}
        # An equal stage may have asked before the outcome. A repeat of that answer must not approve this request.
        earlier = {call.call.id for call in run.whole.calls()} - {call.call.id for call in run.history.calls()}
        taken = {*answered, *earlier}
        numbered_ids = (f"{id_prefix}-{number}" for number in count())
        used_ids = list(takewhile(lambda call_id: call_id in taken, numbered_ids))
        last = answered.get(used_ids[-1]) if used_ids else None
        message = request.build()
        question_id = f"{id_prefix}-{len(used_ids)}"
        shown = (last.call.args or {})[ORIGINAL_CALL]["args"] if last else None
        if last and last.answer and shown:
            check_unedited(self.name, ToolConfirmation.from_response_dict(last.answer.response or {}), shown)
        if shown is not None:
            approved = self.action.arguments.approved(message, shown)
            if approved is not None:
                return replace(request, build=lambda: approved)
        call: Json = {"id": f"{question_id}-call", "name": self.name, "args": self.action.arguments.shown(message)}
        confirmation = {"hint": f"Approve or decline the call of {self.name}.", "confirmed": False}
        arguments = {ORIGINAL_CALL: call, TOOL_CONFIRMATION: confirmation}
        part = types.Part(function_call=types.FunctionCall(id=question_id, name=CONFIRMATION, args=arguments))
        run.asked[question_id] = self.name
        return new_event(ctx, content=types.ModelContent([part]), long_running_tool_ids={question_id})

    async def _call(self, run: Run, ctx: InvocationContext, request: Request) -> Event:
        result: Result | None
        if run.is_decided:
            result = await self._follow_up(run, request)
        else:
            result = await run.steps.run(request)
        assert result is not None
        run.staged.setdefault(self.name, {})[result.step] = ctx.branch
        if ctx.is_resumable:
            ctx.set_agent_state(self.name, end_of_agent=True)
        state = output_delta(self.output_key, result, ctx.session.state) if self.output_key else {}
        actions = EventActions(state_delta=state, end_of_agent=ctx.is_resumable or None)
        return new_event(ctx, actions, custom_metadata={STEP: result.step, READ: sorted(run.read)})

    def _request(self, run: Run, ctx: InvocationContext) -> Request:
        state = FreshState(run, ctx, self)
        delegate = run.delegate_of(ctx.session)
        given = state.validated(self._input(run, state), self.action.method.request)
        events = [*run.history.events(), *run.delegated]
        listed = [_step_in(event) for event in events if is_run_of(self, event) and event.branch == ctx.branch]
        # A custom agent may not have yielded the event of an earlier run.
        called = {step for step, branch in run.staged.get(self.name, {}).items() if branch == ctx.branch}
        unlisted = called - set(listed)
        earlier_runs = len(listed) + len(unlisted)
        call = delegate.call if delegate else stage_digest(self.name, ctx.branch or "", earlier_runs)

        @cache
        def build() -> Message:
            message = self.action.arguments.parse(given)
            state.check_request(self.action.method.request, message)
            return message

        # `request` may generate values, so the state that it read identifies the input.
        return Request(
            self.action, self.name, call, state.read, build, repeatable=True, delegated=bool(delegate), given=given
        )

    def _input(self, run: Run, state: FreshState) -> object:
        if self.request:
            with state.hiding_secrets():
                return self.request(state)
        if not self.input_key:
            return dict[str, Any]()
        state.write_of(self.input_key, required=True)
        value = state[self.input_key]
        if isinstance(value, str):
            return self.action.arguments.from_text(value, allow_prose=run.is_decided)
        return value

    async def _follow_up(self, run: Run, request: Request) -> Result:
        """Commit a saga that has only this step. Its id is derived, so a resumed run finds it and sends nothing."""
        method = self.action.method
        name = slug(self.action.name)
        parent = run.steps.saga.saga_id
        options = {key: value for key, value in self.action.options.items() if key in _FOLLOW_UP_OPTIONS}
        number = run.steps.follow_up_number(request)
        attempt = 0
        while True:  # A crash before the commit leaves an empty saga, which rolls back.
            attempt += 1
            saga_id = f"{parent}-{digest(request.call, self.name, number, attempt)}"
            async with _open_follow_up(run, saga_id) as saga:
                recorded = await read_saga(saga)
                if recorded.state == Saga.STATE_RUNNING and not recorded.point_of_no_return_passed:
                    value = from_message(method.request, request.build())
                    with suppress(DriverReplacedError, SagaNotRunningError):  # A concurrent run commits it.
                        await saga.commit(then=[saga.defer(name, method, value, **options)])
                saga.detach()
                if recorded.state in (Saga.STATE_RUNNING, Saga.STATE_COMMITTED):
                    await run.client.handle(slug(run.sequence.name), saga_id).result(FOLLOW_UP_WAIT)
                    intent = action_intent(await read_saga(saga), name)
                    run.steps.follow_ups[saga_id] = intent
                    response = unpack(intent.response, method.response, f"the response of stage {self.name}")
                    return Result(saga_id, response)


def _step_in(event: Event) -> str:
    """Return the step that a stage's event reports."""
    step: str = (event.custom_metadata or {})[STEP]
    return step


def recorded_outputs(agents: list[BaseAgent], steps: Steps, ctx: InvocationContext) -> dict[str, Any]:
    """Return the agents' outputs as the ledger has them. A lost one is None, so that no earlier order's remains."""
    results = {call_of(name): Result(name, response) for name, response in steps.responses().items()}
    state: dict[str, Any] = {}
    for agent in agents:
        state |= {key: None for key in output_keys([agent]) if not key.startswith(("user:", "app:"))}
        result = results.get(stage_digest(agent.name, ctx.branch or "", 0))
        if isinstance(agent, SagaStage) and agent.output_key and result:
            state |= output_delta(agent.output_key, result, ctx.session.state)
    return state


def _without(run: Run, dropped: set[str]) -> Run:
    """Return a run on a copy of the session that lacks these events and their state changes."""
    session = run.ctx.session
    events = [event for event in session.events if event.id not in dropped]
    before = {key: value for event in events for key, value in event.actions.state_delta.items()}
    changed = {key for event in session.events if event.id in dropped for key in event.actions.state_delta}
    changed |= {key for key, value in run.restarts.inputs.replayed.items() if session.state.get(key) is value}
    state = {key: value for key, value in session.state.items() if key not in changed}
    state |= {key: before[key] for key in changed & before.keys()}
    session = session.model_copy(update={"events": events, "state": state})
    whole = replace(run.whole, session=session)
    history = replace(run.history, session=session) if run.is_decided else whole
    return replace(run, ctx=run.ctx.model_copy(update={"session": session}), history=history, whole=whole)


def _open_follow_up(run: Run, saga_id: str) -> OpenSaga:
    """Use the sequence's saga name, so that one grant in a token covers both sagas."""
    name = slug(run.sequence.name)
    labels = {**labels_of(run.ctx), "adk.follows": run.steps.saga.saga_id}
    return run.client.open(saga_id, name=name, labels=labels, wait_timeout=FOLLOW_UP_WAIT, resume=True)


async def _load_follow_ups(run: Run) -> None:
    """Fetch the responses with sensitive fields that stages stored after the outcome and before a resume."""
    if not run.is_decided:
        return
    changes = (event.actions.state_delta for event in run.history.events())
    sources = {value for change in changes for key, value in change.items() if key.endswith(SOURCE) and value}
    for saga_id in sources:
        await _load_follow_up(run, saga_id)


async def _load_follow_up(run: Run, saga_id: str) -> None:
    if saga_id not in run.steps.follow_ups:
        async with _open_follow_up(run, saga_id) as saga:
            recorded = await read_saga(saga)
            run.steps.follow_ups[saga_id] = recorded.intents[0]
            saga.detach()

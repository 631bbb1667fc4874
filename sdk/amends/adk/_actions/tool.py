"""`saga_tool`: offers a saga step to a model."""

from __future__ import annotations

import json
from functools import cache
from typing import TYPE_CHECKING, Any

from google.adk.tools.base_tool import BaseTool
from google.genai import types

from amends.adk._actions.approvals import check_unedited
from amends.adk._internals import TOOL_CONFIRMATION
from amends.adk._payloads.arguments import InvalidInputError
from amends.adk._payloads.lost_fields import check_request, hidden_in
from amends.adk._payloads.values import to_json
from amends.adk._records.history import tool_calls
from amends.adk._records.outputs import output_delta
from amends.adk._records.steps import Action, Request, Result, slug, tool_of
from amends.adk._replay.finished_turns import check_repeat
from amends.adk._replay.own_steps import open_turns
from amends.adk._replay.past_state import replay
from amends.adk._replay.turn_matching import has_plugins, note_arguments, note_replay, reuse_step
from amends.adk._run import calls_in_turn, current_run, identify, written
from amends.errors import AmendsError, StepRejected
from amends.results import SagaFailure

if TYPE_CHECKING:
    from google.adk.tools.tool_context import ToolContext
    from google.protobuf.message import Message

    from amends._definition.calls.methods import MethodLike


def saga_tool(
    step: MethodLike[Any, Any],
    *,
    name: str = "",
    description: str = "",
    output_key: str = "",
    abort_on_rejection: bool = True,
    require_confirmation: bool = False,
    repeatable: bool = False,
    **options: Any,
) -> BaseTool:
    """Make a step a tool for agents under a `SagaSequence`. The tool's arguments are the request's fields.

    If an agent repeats a call that succeeded, nothing runs and it gets `{"already_done": true, "result": ...}`. Invalid
    arguments are returned to the model as an error. Sensitive fields of the response are left out.

    A call repeats another if the same agent gave the same tool equal arguments. A value from a `default_factory` is not
    compared. A value that a callback or a plugin adds is compared only between different turns of the agent, so a
    callback can give each turn its own item. A rejected call runs again. A call that ADK replays after a crash sends
    its recorded request, and has its one effect.

    The tool's schema has the fields' aliases, defaults and constraints. A response becomes JSON that a tool accepts
    back: `bytes` as Base64, a `Decimal` as text and a set as a list. An integer from 2^53 up is text, because model
    APIs round it. In untyped JSON, it is `{"$int": "digits"}`.

    A confirmation shows the request in `toolConfirmation.payload`, and also in the hint if a callback has changed the
    model's arguments. The approved request is the one that runs.

    Args:
        step: A step written in Python, or a `Method`.
        name: The tool's name. Default: the method's name in snake case.
        description: What the model reads. Default: the function's docstring.
        output_key: A session state key that receives the response.
        abort_on_rejection: If False, the model receives a rejection as an error and may try something else.
        require_confirmation: Pause until the user approves each call. A refusal is a rejection with reason "DECLINED".
        repeatable: Run every call, even one that equals an earlier call. A read-only tool always does.
        **options: Passed to `OpenSaga.call`, for example `read_only=True` or `timeout=`.

    Raises:
        DefinitionError: The step has no compensation and is not read-only.
    """
    action = Action("saga_tool", step, name, options)
    action.check_compensation()
    return SagaTool(
        action,
        description or action.description,
        output_key=output_key,
        abort_on_rejection=abort_on_rejection,
        require_confirmation=require_confirmation,
        repeatable=repeatable or bool(action.options.get("read_only")),
    )


def declined(tool: str) -> StepRejected:
    return StepRejected(SagaFailure(tool, "DECLINED", "", f"the user declined the call of {tool}"))


class SagaTool(BaseTool):
    """See `saga_tool`."""

    def __init__(
        self,
        action: Action,
        description: str,
        *,
        output_key: str,
        abort_on_rejection: bool,
        require_confirmation: bool,
        repeatable: bool,
    ) -> None:
        super().__init__(name=action.name, description=description)
        self.action = action
        self.output_key = output_key
        self.abort_on_rejection = abort_on_rejection
        self.require_confirmation = require_confirmation
        self._repeatable = repeatable

    def _get_declaration(self) -> types.FunctionDeclaration:
        """Implement ADK's hook for subclasses of `BaseTool`."""
        schema = self.action.arguments.schema
        return types.FunctionDeclaration(name=self.name, description=self.description, parameters_json_schema=schema)

    async def check_require_confirmation(self, args: dict[str, Any], tool_context: ToolContext) -> bool:
        """Accept an answer, but leave the asking to `run_async`: nobody should approve an invalid or repeated call."""
        if not self.require_confirmation or tool_context.tool_confirmation is not None:
            return False
        for call in reversed(tool_calls(tool_context.session.events)):
            if call.call.id == tool_context.function_call_id:
                return call.blocked
        return False

    async def run_async(self, *, args: dict[str, Any], tool_context: ToolContext) -> Any:
        run = current_run()
        confirmation = tool_context.tool_confirmation
        run.reached.add((tool_context.agent_name, tool_context.function_call_id))
        turn = run.turn_of(tool_context)
        request = Request(
            self.action,
            tool_context.agent_name,
            identify(tool_context),
            written(args, tool_context),
            cache(lambda: self._build(args, tool_context)),
            repeatable=self._repeatable,
            delegated=run.delegate_of(tool_context.session) is not None,
            final=args,
            turn=calls_in_turn(tool_context),
            has_callbacks=has_plugins(run) or bool(turn and getattr(turn.agent, "before_tool_callback", None)),
        )
        requested = set(run.requested)
        if turn and args != request.written:
            note_arguments(run, turn, request)
        try:
            _ = run.saga  # This raises if the saga has ended.
            if confirmation and not confirmation.confirmed:
                raise declined(self.name)
            _check_retry(request)
            note_replay(run, request)
            is_approved = bool(confirmation) or not self.require_confirmation
            result = await reuse_step(run, request)
            if not result:
                check_repeat(run, request)
                result = await run.steps.run(request, is_approved=is_approved)
        except InvalidInputError as error:
            if not confirmation:
                return {"error": f"Invalid arguments, so nothing ran: {error}"}
            await run.fail(error)  # The user approved this call, so the saga must not commit without it.
            raise
        except Exception as error:
            if isinstance(error, StepRejected) and not self.abort_on_rejection:
                return {"error": error.message, "reason": error.reason}
            await run.fail(error)
            raise
        if result is None:
            shown = self.action.arguments.shown(request.build())
            changed = "" if args == request.written else f" A callback changed its request to {json.dumps(shown)}."
            hint = f"Approve or decline the call of {self.name}.{changed}"
            tool_context.request_confirmation(hint=hint, payload=shown)
            tool_context.actions.skip_summarization = True
            return {"error": "This call has not run yet. It waits for the user's confirmation."}
        is_first = result.step in run.steps.inherited and result.step not in requested and not request.delegated
        return await self._respond(result, tool_context, is_first=is_first)

    async def _respond(self, result: Result, context: ToolContext, *, is_first: bool) -> Any:
        """Store and return a result. A finished turn that runs again gets what it got the first time.

        `is_first` says that the result is an earlier run's, and that this run had not requested it yet.
        """
        run = current_run()
        response = to_json(result.response)
        turns = open_turns(run) if is_first else ()
        reruns = [rerun for rerun in run.restarts.reruns.around(turns) if run.restarts.reruns.is_judged(rerun)]
        outputs = output_delta(self.output_key, result, context.session.state) if self.output_key else {}
        if not (result.repeated and _has_written(context, self.output_key)):
            context.state.update(outputs)
        elif reruns:
            await replay(run, context.agent_name, outputs)
        if response in (None, {}):
            response = {"status": "done"}
        is_repeat = result.repeated and not any(rerun.is_declared for rerun in reruns)
        return {"already_done": True, "result": response} if is_repeat else response

    def _build(self, arguments: dict[str, Any], context: ToolContext) -> Message:
        """Validate the arguments. After a confirmation, return the request that the question showed."""
        message = self.action.arguments.parse(arguments)
        responses = current_run().steps.responses()
        others = (response for step, response in responses.items() if tool_of(step) != slug(self.name))
        check_request(self.action.method.request, message, [arguments], hidden_in(others))
        if not (self.require_confirmation and context.tool_confirmation):
            return message
        shown = _shown_request(context)
        check_unedited(self.name, context.tool_confirmation, shown or {}, written(arguments, context))
        if shown is None:
            return message
        approved = self.action.arguments.approved(message, shown)
        if approved is None:
            raise InvalidInputError(f"the request of {self.name} changed after the user had approved it")
        return approved


def _shown_request(context: ToolContext) -> Any:
    """Return the payload of the last confirmation that a running tool's call has asked for, or None."""
    calls = (call for call in reversed(tool_calls(context.session.events)) if call.event.branch == context.branch)
    questions = (call.call for call in calls if call.target and call.target.call.id == context.function_call_id)
    for question in questions:
        if confirmation := (question.args or {}).get(TOOL_CONFIRMATION):
            return confirmation.get("payload")
    return None


def _check_retry(request: Request) -> None:
    """Refuse a call that may repeat a step, if ADK has started the whole invocation again."""
    run = current_run()
    if run.ctx.is_resumable or request.repeatable:
        return
    if step := run.steps.changed_by_callback(request):
        raise AmendsError(
            f"{request.agent} started again, and only a callback's values differ from step {step}: "
            "make the app resumable, or give the callback the same values on each attempt"
        )


def _has_written(context: ToolContext, key: str) -> bool:
    """Return whether this run has set a key. A repeated call must not replace the result of a later one."""
    run = current_run()
    return any(key in event.actions.state_delta for event in (*run.history.events(), *run.delegated))

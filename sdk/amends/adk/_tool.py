"""`saga_tool`: offers a saga step to a model."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, cast

from google.adk.tools.base_tool import BaseTool
from google.genai import types

from amends._client.step_requests import CallOptions
from amends._definition.descriptors import step_options
from amends._definition.functions import FunctionStep
from amends.adk._arguments import INVALID, Arguments, to_json
from amends.adk._run import current_run, digest, slug
from amends.errors import DefinitionError, StepRejected

if TYPE_CHECKING:
    from google.adk.tools.tool_context import ToolContext

    from amends._definition.methods import Method, MethodLike


def saga_tool(
    step: MethodLike[Any, Any],
    *,
    name: str = "",
    description: str = "",
    output_key: str = "",
    abort_on_rejection: bool = True,
    **options: Any,
) -> BaseTool:
    """Make a step a tool for agents under a `SagaSequence`. The tool's arguments are the request's fields.

    If an agent repeats a call with the same arguments, it gets the recorded result. Invalid arguments are returned to
    the model as an error, and nothing runs.

    Args:
        step: A function step or a `Method`.
        name: The tool's name. Default: the method's name in snake case.
        description: What the model reads. Default: the function's docstring.
        output_key: A session state key that receives the response.
        abort_on_rejection: If False, the model receives a rejection as an error and may try something else.
        **options: Passed to `OpenSaga.call`, for example `read_only=True` or `timeout=`.

    Raises:
        DefinitionError: The step has no compensation and is not read-only.
    """
    if not hasattr(step, "method"):
        raise DefinitionError(f"saga_tool needs a function step or a Method, got {step!r}")
    method = step.method
    if unknown := options.keys() - {"undo", "lookup", *CallOptions.__optional_keys__}:
        raise DefinitionError(f"saga_tool has no option {min(unknown)}")
    if not (step_options(method.descriptor).compensation or options.get("undo") or options.get("read_only")):
        raise DefinitionError(
            f"{method.full_name} has no compensation: declare one, pass read_only=True, or run it last with "
            "SagaSequence(pivot=...) or SagaSequence(then=...)"
        )
    if isinstance(step, FunctionStep):
        function = cast("FunctionStep[Any, Any]", step).function  # type: ignore[redundant-cast]  # pyright needs it
        name, description = name or step.name, description or inspect.getdoc(function) or ""
    name, description = name or slug(method.descriptor.name), description or f"Calls {method.full_name}."
    return _SagaTool(name, description, method, options, output_key=output_key, abort_on_rejection=abort_on_rejection)


class _SagaTool(BaseTool):
    def __init__(
        self,
        name: str,
        description: str,
        method: Method[..., Any, Any],
        options: dict[str, Any],
        *,
        output_key: str,
        abort_on_rejection: bool,
    ) -> None:
        super().__init__(name=name, description=description)
        self._method, self._options, self._arguments = method, options, Arguments(method.request)
        self._output_key, self._abort_on_rejection = output_key, abort_on_rejection

    def _get_declaration(self) -> types.FunctionDeclaration:
        """Implement ADK's hook for subclasses of `BaseTool`."""
        schema = self._arguments.schema
        return types.FunctionDeclaration(name=self.name, description=self.description, parameters_json_schema=schema)

    async def run_async(self, *, args: dict[str, Any], tool_context: ToolContext) -> Any:
        run = current_run()
        try:
            request = self._arguments.parse(args)
        except INVALID as error:
            return {"error": f"Invalid arguments, so nothing ran: {error}"}
        # ADK's function call id is new on every model turn, so it cannot identify a repeated call.
        identity = digest(tool_context.agent_name, self.name, request.SerializeToString(deterministic=True))
        try:
            response = await run.saga.call(f"{slug(self.name)}_{identity}", self._method, request, **self._options)
        except Exception as error:
            if isinstance(error, StepRejected) and not self._abort_on_rejection:
                return {"error": error.message, "reason": error.reason}
            run.error = run.error or error
            raise
        result = to_json(response)
        if self._output_key:
            tool_context.state[self._output_key] = result
        return {"status": "done"} if result in (None, {}) else result

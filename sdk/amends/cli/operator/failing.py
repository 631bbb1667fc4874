"""Words for a failing method, so that the CLI and the console agree."""

from amends._protocol.saga_functions import LAUNCH_STEP
from amends._text.formats import some_of
from amends.v1.operator_service_pb2 import FailingMethod
from amends.v1.saga_pb2 import DIRECTION_COMPENSATION, DIRECTION_LOOKUP, Intent

_ROLES = {DIRECTION_COMPENSATION: "The compensation of", DIRECTION_LOOKUP: "The lookup of"}


def call_title(call: Intent | FailingMethod, steps: str, function_name: str) -> str:
    """`function_name` is that of the call's method, if its participant has told it."""
    if function_name:
        return f"The compensation {function_name}, which undoes {steps},"
    return f"{_ROLES.get(call.direction, 'The step')} {steps}"


def failing_heading(failing: FailingMethod, function_name: str = "") -> str:
    subject = call_title(failing, some_of(failing.steps), function_name)
    if LAUNCH_STEP in failing.steps:
        subject = "The call to a function's worker"
    noun = "saga" if failing.saga_count == 1 else "sagas"
    return f"{subject} is failing, and holds up {failing.saga_count:,} {noun}"

"""Words for a failing method, so that the CLI and the console agree."""

from amends._shared.formats import some_of
from amends._shared.saga_functions import LAUNCH_STEP
from amends.v1.operator_service_pb2 import FailingMethod
from amends.v1.saga_pb2 import DIRECTION_COMPENSATION, DIRECTION_LOOKUP

_ROLES = {DIRECTION_COMPENSATION: "The compensation of", DIRECTION_LOOKUP: "The lookup of"}


def failing_heading(failing: FailingMethod) -> str:
    subject = f"{_ROLES.get(failing.direction, 'The step')} {some_of(failing.steps)}"
    if LAUNCH_STEP in failing.steps:
        subject = "The call to a function's worker"
    noun = "saga" if failing.saga_count == 1 else "sagas"
    return f"{subject} is failing, and holds up {failing.saga_count:,} {noun}"

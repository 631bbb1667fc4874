"""A saga whose stored size grows with its number of steps."""

from amends import Saga
from scenario.v1.scenario_pb2 import ScenarioInput, ScenarioOutput
from tests.support.scenarios.sagas import Do, Undo

NOTE = "n" * 100_000


def copies(count, *, waits_first=False):
    """Each step's request and compensation holds the input's note. The saga also waits for a signal."""
    saga = Saga(f"copies-{count}", input=ScenarioInput)
    if waits_first:
        saga.wait_for("go", ScenarioOutput)
    for number in range(count):
        saga.step(f"s{number}", Do(name=saga.input.note)).compensated_by(Undo(name=saga.input.note))
    if not waits_first:
        saga.wait_for("go", ScenarioOutput)
    return saga

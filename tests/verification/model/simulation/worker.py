"""The runs of the simulated saga function. A run sends each request to a random node, and may die or fail."""

from contextlib import suppress

from amends_coordinator.core.commands import CommandRefusedError, Refusal
from amends_coordinator.core.model.client import (
    DECLARED_ROLES,
    AddStep,
    EndRun,
    RunError,
    RunOutput,
    RunRejection,
    Suspension,
)
from amends_coordinator.core.model.states import ACTION, IntentState
from tests.verification.model.simulation.workload import DECLINED, Workload

RUN_IS_OVER = (Refusal.DRIVER_REPLACED, Refusal.SAGA_ENDED)


class Run:
    """One run. `request` sends a request until a node replies."""

    def __init__(self, world, request, launch):
        self._world = world
        self._request = request
        self._saga_id = launch.saga_id
        self._driver = launch.attempt
        self._name = f"{launch.saga_id}#{launch.attempt}"

    async def drive(self):
        try:
            with suppress(ProcessDiedError):
                end = EndRun(self._driver, await self._function())
                await self._request(lambda engine: engine.clients.submit(self._saga_id, end))
        except CommandRefusedError as error:
            self._world.record("stale_run", self._name)
            self._world.require(error.refusal in RUN_IS_OVER, f"run {self._name} was refused: {error}")

    async def _function(self):
        """Ask for every step from the top, and return how the run ends. A wait reads the previous call's reply."""
        world = self._world
        for seen_count, step in enumerate(Workload().function_steps):
            if world.chance(0.02):
                world.record("run_crash", self._name)
                raise ProcessDiedError
            if world.chance(0.03):
                world.record("run_error", self._name)
                return RunError("FUNCTION_RAISED")

            is_wait = step.role in DECLARED_ROLES
            if not is_wait:
                saga = await self._execute(step)
            action = saga.intent(step.name, ACTION)
            if action is None or not action.outcome_number:
                world.record("suspension", f"{self._name} {step.name}")
                return Suspension(seen_count, (step,) if is_wait else ())

            number = action.outcome_number
            world.require(number == seen_count + 1, f"S2: run {self._name} got {step.name} as outcome {number}")
            if action.state is IntentState.REJECTED and step.name != DECLINED:
                return RunRejection("REJECTED", step=step.name)
        return RunOutput(b"")

    async def _execute(self, step):
        def is_done(saga):
            return saga.failure is not None or saga.intent(step.name, ACTION).outcome_number > 0

        request = AddStep(self._driver, step, by_run=True)
        stored = await self._request(
            lambda engine: engine.clients.submit_and_wait(self._saga_id, request, until=is_done, timeout_s=1)
        )
        return stored.saga


class ProcessDiedError(Exception):
    """The run ends without a request."""

"""Saga definitions and a two-process setup for scenarios."""

import json
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path

from amends import OnUnknown, Retry, Saga, SagaClient, method
from amends.v1 import saga_pb2
from scenario.v1.scenario_pb2 import (
    DoFindableRequest,
    DoRequest,
    DoResponse,
    FindRequest,
    FindResponse,
    ScenarioInput,
    ScenarioOutput,
    UndoRequest,
    UndoResponse,
)
from scenario.v1.scenario_pb2_grpc import StepServiceServicer
from tests.support.scenarios.journal import Journal
from tests.support.scenarios.processes import Process, coordinator, participant
from tests.support.waiting import pause

Do = method(StepServiceServicer.Do, DoRequest, DoResponse)
DoFindable = method(StepServiceServicer.DoFindable, DoFindableRequest, FindResponse)
Find = method(StepServiceServicer.Find, FindRequest, FindResponse)
Undo = method(StepServiceServicer.Undo, UndoRequest, UndoResponse)

type ScenarioSaga = Saga[ScenarioInput, ScenarioOutput]

QUICK = Retry(
    initial_delay=timedelta(milliseconds=20),
    maximum_delay=timedelta(milliseconds=200),
    total_timeout=timedelta(seconds=20),
)
"""Retries quickly, and for long enough to survive a restart on a busy machine."""


def steps(
    *names: str,
    attempt_timeout: timedelta = timedelta(seconds=2),
    retry: Retry = QUICK,
    undo_retry: Retry = QUICK,
    by_key: bool = False,
    timeout: timedelta = timedelta(minutes=5),
    repair_timeout: timedelta | None = None,
) -> ScenarioSaga:
    """Build a chain of compensatable steps. With `by_key`, compensations use the action's key."""
    saga: ScenarioSaga = Saga(
        "-".join(("scenario", *names)),
        input=ScenarioInput,
        output=ScenarioOutput,
        timeout=timeout,
        repair_timeout=repair_timeout,
    )

    consent = {"on_unknown": OnUnknown.COMPENSATE} if by_key else {}
    last = None
    for name in names:
        action = Do(name=name, amount=saga.input.amount)
        last = saga.step(name, action, timeout=attempt_timeout, retry=retry, **consent)
        undo = Undo(name=name) if by_key else Undo(effect_id=last.response.effect_id, name=name)
        last.compensated_by(undo, by_key=by_key, timeout=attempt_timeout, retry=undo_retry)

    if last is None:
        raise AssertionError("a saga has steps")
    saga.output(ScenarioOutput)(effect_id=last.response.effect_id)
    return saga


patient_steps = partial(steps, attempt_timeout=timedelta(seconds=30))
"""`steps` for a test that counts calls or expects a rejection. A timed-out attempt would change either."""


class SagaProcesses:
    """A coordinator and a scripted participant as processes that share a data folder."""

    def __init__(self, data: Path, **settings: str) -> None:
        self.data = data
        self.journal = Journal(data / "journal.jsonl")
        self.coordinator = coordinator(data, **settings)
        self.participant: Process | None = None

    def script(self, **behaviours: list[str]) -> None:
        """Script the participant: `script(reserve=["hold", "ok"], undo_reserve=["reject"])`."""
        keyed = {
            f"{name.removeprefix('undo_')}/{'compensation' if name.startswith('undo_') else 'action'}": list_
            for name, list_ in behaviours.items()
        }
        (self.data / "script.json").write_text(json.dumps(keyed))

    def open_gate(self) -> None:
        """Let every "gated" call respond, now and from now on."""
        (self.data / "gate-open").touch()

    async def start(self) -> None:
        await self.coordinator.start()
        await self.start_participant()

    async def start_participant(self) -> None:
        """Start the participant, again on the port that it had."""
        if self.participant is None:
            self.participant = participant(self.data, self.coordinator.address)
        await self.participant.start()

    async def saga_once(
        self, client: SagaClient, saga_id: str, condition: Callable[[saga_pb2.Saga], bool], bound_s: float = 30.0
    ) -> saga_pb2.Saga:
        """Poll the saga until a condition holds."""
        end_s = time.monotonic() + bound_s
        while not condition(saga := await client.get(saga_id)):
            if time.monotonic() > end_s:
                raise AssertionError(f"after {bound_s} s still not so: {saga}")
            await pause()
        return saga

    async def close(self) -> None:
        for process in (self.participant, self.coordinator):
            if process is not None and process.running:
                await process.stop()


@asynccontextmanager
async def saga_processes(data: Path, **settings: str) -> AsyncGenerator[SagaProcesses]:
    """Run both processes until the block ends."""
    system = SagaProcesses(data, **settings)
    try:
        await system.start()
        yield system
    finally:
        await system.close()
    assert "Traceback" not in system.coordinator.log_text(), system.coordinator.log_text()

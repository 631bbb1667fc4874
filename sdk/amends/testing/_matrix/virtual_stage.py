"""Runs a case on virtual time, with a `Rehearsal` as its environment."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends.testing._matrix.case_runner import CaseRunner
from amends.testing._runtime.journal import CoordinatorFailed
from amends.testing._runtime.rehearsal import Rehearsal
from amends.testing._runtime.standing import StandsStillError
from amends.testing._runtime.stuck import StuckError
from amends.testing._runtime.virtual_time import run

if TYPE_CHECKING:
    from collections.abc import Sequence

    import grpc.aio

    from amends._client.client import SagaClient
    from amends.testing._matrix.cases import FaultCase
    from amends.testing._matrix.world import MatrixSpec
    from amends.testing._matrix.report import Result
    from amends.v1 import saga_pb2



class _VirtualEnvironment:
    """A `case_runner.Environment` backed by a rehearsal."""

    def __init__(self, rehearsal: Rehearsal) -> None:
        self._rehearsal = rehearsal

    @property
    def client(self) -> SagaClient:
        return self._rehearsal.client

    @property
    def channel(self) -> grpc.aio.Channel:
        return self._rehearsal.channel

    async def settled(self, saga_id: str) -> saga_pb2.Saga:
        try:
            return await self._rehearsal.settled(saga_id)
        except StandsStillError as waits:
            return waits.saga

    def kill(self) -> None:
        self._rehearsal.kill()

    async def restart(self, participant: str | None = None) -> None:
        await self._rehearsal.restart(*(self._rehearsal.participants if participant is None else (participant,)))

    def timeline(self) -> str:
        return self._rehearsal.timeline()

    def coordinator_faults(self) -> Sequence[str]:
        return [entry.what.error for entry in self._rehearsal.journal if isinstance(entry.what, CoordinatorFailed)]


def run_case(matrix: MatrixSpec, case: FaultCase, *, seed: int) -> Result:
    """Run a case on a new event loop. The same seed gives the same run."""
    runner = CaseRunner(matrix, case, seed=seed)

    async def main() -> None:
        async with (
            matrix.world() as world,
            Rehearsal(
                world.participants(), restarted=world.participants, fault=runner.script
            ) as rehearsal,
        ):
            await runner.run(_VirtualEnvironment(rehearsal), world)

    try:
        run(main, seed=seed)
    except StuckError as stuck:
        runner.add_finding(f"L1: {stuck}")
    return runner.result()

"""Drivers are notified of commands."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from amends_coordinator.core.model.ids import SagaId
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from amends_coordinator.ports.engine import Actor
from tests.support.engine.rig import rig, succeed

if TYPE_CHECKING:
    from amends_coordinator.core.model.answer import AttemptResult
    from amends_coordinator.core.model.saga import Failure
    from amends_coordinator.ports.ledger import AbortResult, AuditEntry, NewSaga, Started
    from amends_coordinator.ports.participants import CallRequest

pytestmark = pytest.mark.unit

SOMEBODY = Actor(actor="unauthenticated:test", claimed_actor="ada", reason="a test")
BOUND_S = 8.0
"""Much shorter than the overdue check of a call."""

TURNS = 50
"""Event loop iterations to wait before asserting that nothing happened."""


async def test_exiting_driver_ignores_a_reload_request() -> None:
    """S7, L1."""
    begun = asyncio.Event()

    async def answer(request: CallRequest) -> AttemptResult:
        if request.step == "a":
            return await succeed(request)
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            assert await stage.engine.commands.abort(SagaId("s"), SOMEBODY) is not None
        raise AssertionError("it is only ever cancelled")

    async with rig(MemoryLedger(), answer=answer, abort_grace_s=0.0) as stage:
        await stage.start("s", "a", "b")
        await begun.wait()
        await stage.engine.stop(0.0)
        for _ in range(TURNS):
            await asyncio.sleep(0)
        assert stage.participants.sides("s") == ["a/action#1", "b/action#1"]
        stored = await stage.ledger.load(SagaId("s"))
        assert stored is not None
        assert stored.saga.abort_requested


class DelayedAbortLedger(MemoryLedger):
    """Writes an abort and delays the acknowledgement."""

    def __init__(self) -> None:
        super().__init__()
        self.written, self.gate = asyncio.Event(), asyncio.Event()

    async def request_abort(
        self, saga_id: SagaId, *, failure: Failure, audit: AuditEntry, driver: int = 0
    ) -> AbortResult | None:
        answer = await super().request_abort(saga_id, failure=failure, audit=audit, driver=driver)
        self.written.set()
        await self.gate.wait()
        return answer


class DelayedStartLedger(MemoryLedger):
    """Inserts a saga and delays the acknowledgement. A duplicate start returns at once."""

    def __init__(self) -> None:
        super().__init__()
        self.written, self.gate = asyncio.Event(), asyncio.Event()

    async def start(self, new: NewSaga) -> Started:
        started = await super().start(new)
        if started.started:
            self.written.set()
            await self.gate.wait()
        return started


@pytest.mark.parametrize("again", [False, True], ids=["", "although the start is repeated"])
async def test_abort_during_the_insert_reaches_the_driver(*, again: bool) -> None:
    """S10."""

    async def answer(request: CallRequest) -> AttemptResult:
        await asyncio.Event().wait()
        return await succeed(request)

    ledger = DelayedStartLedger()
    async with rig(ledger, answer=answer, abort_grace_s=0.0) as stage:
        starting = asyncio.create_task(stage.start("s", "a"))
        await ledger.written.wait()
        assert not again or not (await stage.start("s", "a")).started
        assert await stage.engine.commands.abort(SagaId("s"), SOMEBODY) is not None
        ledger.gate.set()
        assert (await starting).started
        async with asyncio.timeout(BOUND_S / 2):
            await stage.end("s")


async def test_abort_reaches_the_driver_after_the_client_disconnects() -> None:
    """S10."""
    begun = asyncio.Event()

    async def answer(request: CallRequest) -> AttemptResult:
        if request.method.endswith("Do"):
            begun.set()
            await asyncio.Event().wait()
        return await succeed(request)

    ledger = DelayedAbortLedger()
    async with rig(ledger, answer=answer, abort_grace_s=0.0) as stage:
        await stage.start("s", "a")
        await begun.wait()
        asking = asyncio.create_task(stage.engine.commands.abort(SagaId("s"), SOMEBODY))
        await ledger.written.wait()
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)
        ledger.gate.set()
        async with asyncio.timeout(BOUND_S):
            end = await stage.end("s")
        assert end.saga.state is SagaState.COMPENSATION_FAILED, "its answer never came, and the undo needs it"
        assert stage.participants.sides("s") == ["a/action#1"]

"""Delivers the requests of a client-driven saga to its driver.

The node that receives a request becomes the saga's owner, so nodes never forward requests. While another node has a
call in flight, the request waits for that attempt to end.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from amends_coordinator.core.commands import CommandRefusedError, Refusal
from amends_coordinator.core.decide import decide
from amends_coordinator.core.model.client import ClientSession, KeepAlive
from amends_coordinator.core.model.events import Started
from amends_coordinator.core.model.ids import Instant
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.engine.hashing import RECIPE, input_hash
from amends_coordinator.ports.engine import SagaBusyError, StoppingError, UnknownSagaError
from amends_coordinator.ports.ledger import NewSaga

if TYPE_CHECKING:
    from collections.abc import Callable

    from amends_coordinator.core.model.client import ClientRequest
    from amends_coordinator.core.model.ids import SagaId, StepName
    from amends_coordinator.definitions.catalog import Catalog
    from amends_coordinator.engine.execution.context import DriverContext
    from amends_coordinator.engine.execution.supervisor import Supervisor
    from amends_coordinator.engine.watch import WatchHub
    from amends_coordinator.ports.clock import Ids
    from amends_coordinator.ports.engine import StartRequest
    from amends_coordinator.ports.ledger import StoredSaga

RETRY_DELAY_S = 0.05
BUSY_TIMEOUT_S, HEARTBEAT_BUSY_TIMEOUT_S = 3.0, 0.5
"""How long a request waits for its saga. Past the client's deadline, the client would take this node for dead."""

_BUSY = "busy on another node or its driver is restarting"
_PAUSED = "paused after a restore until an operator releases the hold on everything"


class ClientRunner:
    """Implements `ClientSagas`."""

    def __init__(
        self, context: DriverContext, *, ids: Ids, catalog: Catalog, supervisor: Supervisor, watch_hub: WatchHub
    ) -> None:
        self._context = context
        self._ids = ids
        self._catalog = catalog
        self._supervisor = supervisor
        self._watch_hub = watch_hub

    def new_token(self) -> str:
        return self._ids.token()

    async def open(self, request: StartRequest, *, token: str, idle_timeout_us: int) -> StoredSaga:
        self._require_running()
        at, plan = self._context.event_context(), self._catalog.plan(request.definition)
        saga = Saga(
            id=request.saga_id or self._ids.saga_id(),
            plan=plan,
            client=ClientSession(token=token, idle_timeout_us=idle_timeout_us, active_time=at.now, node=at.node),
            labels=request.labels,
            created_time=at.now,
            updated_time=at.now,
            progress_time=at.now,
            deadline_time=Instant(at.now + plan.timeout_us),
            traceparent=request.traceparent,
            tracestate=request.tracestate,
            baggage=request.baggage,
            metadata=request.metadata,
        )
        new = NewSaga(
            saga=decide(saga, Started(at)).saga,
            start_token=self._ids.token(),
            owner=at.node,
            input_hash=input_hash(b""),
            input_hash_recipe=RECIPE,
        )
        self._supervisor.begin_insert(saga.id)
        try:
            started = await self._context.ledger.start(new)
            if started.started:
                self._context.telemetry.saga_started(started.stored.saga)
                await self._supervisor.adopt(started.stored)
                if (driver := self._supervisor.driver(saga.id)) is not None:
                    driver.expect_request()
        finally:
            self._supervisor.end_insert(saga.id)
        return started.stored

    def loaded_definition_name(self, saga_id: SagaId) -> str | None:
        driver = self._supervisor.driver(saga_id)
        return None if driver is None else driver.stored.saga.plan.name

    async def with_step(self, saga_id: SagaId, step: StepName) -> StoredSaga:
        driver = self._supervisor.driver(saga_id)
        if driver is not None and driver.stored.saga.client is not None and step in driver.stored.saga.plan.by_name:
            return driver.stored
        return _client_driven(saga_id, await self._context.ledger.load(saga_id))

    async def submit(self, saga_id: SagaId, request: ClientRequest) -> StoredSaga:
        clock, delay_s = self._context.clock, RETRY_DELAY_S
        end_s = clock.elapsed_s() + (HEARTBEAT_BUSY_TIMEOUT_S if isinstance(request, KeepAlive) else BUSY_TIMEOUT_S)
        while True:
            self._require_running()
            is_paused = not self._supervisor.holds(saga_id) and (await self._load(saga_id)).paused_time is not None
            if (driver := self._supervisor.driver(saga_id)) is not None:
                _client_driven(saga_id, driver.stored)
                if (stored := await driver.submit(request)) is not None:
                    return stored
            if (left_s := end_s - clock.elapsed_s()) < RETRY_DELAY_S:
                raise SagaBusyError(f"saga {saga_id} is {_PAUSED if is_paused else _BUSY}; try again")
            await asyncio.sleep(min(delay_s, left_s))
            delay_s *= 2

    async def submit_and_wait(
        self, saga_id: SagaId, request: ClientRequest, *, until: Callable[[Saga], bool], timeout_s: float
    ) -> StoredSaga:
        with self._watch_hub.subscribe(saga_id, until) as subscription:
            stored = await self.submit(saga_id, request)
            subscription.offer(stored)
            if not (self._supervisor.stopping or until(stored.saga)):
                with suppress(TimeoutError, StoppingError):
                    async with asyncio.timeout(timeout_s):
                        await subscription.newer_than(0)
            return subscription.latest or stored

    async def _load(self, saga_id: SagaId) -> StoredSaga:
        """Start a driver if this node can own the saga, and return the saga as it was loaded.

        A full node admits the saga too. Otherwise its heartbeats would fail and the saga would roll back (S12).
        """
        stored = _client_driven(saga_id, await self._context.ledger.load(saga_id))
        if stored.paused_time is not None:
            return stored
        # After a node dies, all its clients poll here. Futile takeovers would occupy the ledger's writer.
        is_calling = any(intent.in_flight and not intent.by_client for intent in stored.saga.intents)
        if stored.owner is None or (stored.owner != self._context.node and not is_calling):
            stored = _client_driven(saga_id, await self._context.ledger.take_over(saga_id))
        if stored.owner == self._context.node:
            await self._supervisor.adopt(stored)
        return stored

    def _require_running(self) -> None:
        if self._supervisor.stopping:
            raise StoppingError("this coordinator is stopping and takes no new work")


def _client_driven(saga_id: SagaId, stored: StoredSaga | None) -> StoredSaga:
    if stored is None:
        raise UnknownSagaError(saga_id)
    if stored.saga.client is None:
        raise CommandRefusedError(
            Refusal.NOT_CLIENT_DRIVEN,
            f"saga {saga_id} runs the definition {stored.saga.plan.name}; use a saga from OpenSaga",
        )
    return stored

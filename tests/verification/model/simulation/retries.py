"""Operators retry declared sagas and saga functions, under the faults of `simulation.py`.

Most sagas stop at a rejected step, and go on from there or from an earlier step. Operators also rewind sagas that have
not failed, at any step. An undo often meets an abort or the crash of its node. A commit must have each effect once and
a rollback none, an accepted abort must win, and nothing before the pivot may change once that has run.
"""

import asyncio
from contextlib import suppress

from amends_coordinator.core.model.commands import CommandRefusedError, RetrySaga
from amends_coordinator.core.model.states import ACTION, Direction, SagaState
from amends_coordinator.ports.engine import StartRequest
from tests.verification.model.simulation.scheduler import ProcessLoop
from tests.verification.model.simulation.simulation import FAULTY_S, OPERATOR, STEPS, Report, Simulation
from tests.verification.model.simulation.workload import CHARGE, DECLINED, SHIP, SIGNAL, Workload
from tests.verification.model.simulation.world import World


def simulate_retries(seed: int) -> Report:
    async def main():
        return await RetrySimulation(RetryWorld(seed, fencing=True)).run(locking_sagas=0, functions=0)

    with asyncio.Runner(loop_factory=ProcessLoop) as runner:
        return runner.run(main())


class RetryWorld(World):
    async def _handle(self, request):
        has_charged = self.effects[request.saga_id, CHARGE, ACTION]
        is_allowed = not has_charged or request.step == SHIP or request.direction is Direction.LOOKUP
        self.require(is_allowed, f"S6: {request.key} takes effect after its saga's pivot")
        return await super()._handle(request)


class RetrySimulation(Simulation):
    saga_count = 10

    async def _client(self, saga_id, **_):
        """Run one saga with its operator, and return the state that it must reach."""
        await asyncio.sleep(self.random.uniform(0, FAULTY_S * 0.7))
        is_neglected = self.random.random() < 0.15
        failure = (saga_id, self.random.choice("abc"))
        if is_neglected or self.random.random() < 0.7:
            self.world.refused.add(failure)
        await self._start(saga_id, Workload().brief_repair if is_neglected else self.random.choice(Workload().repaired))

        is_aborted = False
        whim_count = 0 if is_neglected else self.random.randrange(3)
        while not (saga := self._stored(saga_id)).state.ended:
            if saga.open_failures and not is_neglected:
                self.world.refused.discard(failure)
                await self._retry(saga, rewinds=self.random.random() < 0.4)
            elif whim_count and self.random.random() < 0.4:
                whim_count -= 1
                await self._retry(saga, rewinds=self.random.random() < 0.8)
            is_aborted |= await self._disturb(saga_id)
            await asyncio.sleep(self.random.uniform(0, 1))

        if is_neglected:
            self.world.record("repair_timeout", saga_id)
        return SagaState.COMPENSATED if is_aborted or is_neglected else SagaState.COMMITTED

    def _stored(self, saga_id):
        return self.world.store.records[saga_id].stored.saga

    async def _start(self, saga_id, definition):
        self.world.refused.add((saga_id, DECLINED))
        if self.random.random() < 0.5:
            self.world.without_listener.add(saga_id)

        start = StartRequest(saga_id=saga_id, definition=definition, input=b"")
        await self._request(lambda engine: engine.start(start))
        if self._stored(saga_id).function is None:
            return
        with suppress(CommandRefusedError):  # A repeat after a lost reply is refused.
            await self._request(lambda engine: engine.commands.signal(saga_id, OPERATOR, step=SIGNAL, payload=b""))

    async def _retry(self, saga, *, rewinds):
        begun = [step for step in STEPS if saga.intent(step, ACTION)]
        options = {
            "from_steps": (self.random.choice(begun),) if rewinds and begun else (),
            "restarts_timeout": self.random.random() < 0.3,
            "forced": self.random.random() < 0.3,
            "redelivers_signals": True,
        }

        request_id = f"{self.random.getrandbits(64):x}"

        async def send(engine):
            stored = await engine._context.ledger.load(saga.id)
            command = RetrySaga(at=engine._context.event_context(), **options)
            return await engine.commands.retry_saga(stored, OPERATOR, command, request_id=request_id)

        try:
            await self._request(send)
        except CommandRefusedError:
            self.world.record("refused_retry", f"{saga.id} {options}")
        else:
            self.world.record("rewind" if options["from_steps"] else "retry", f"{saga.id} {options}")

    async def _disturb(self, saga_id):
        """During an undo, sometimes kill the saga's node or abort the saga. Return whether an abort was accepted."""
        if not self._stored(saga_id).rewinding_steps:
            return False

        await asyncio.sleep(self.random.uniform(0, 0.5))
        if self.world.chance(0.05):
            self.world.record("crash_in_undo", saga_id)
            for node in self.nodes:
                if node.id == self.world.store.records[saga_id].stored.owner:
                    node.exit()
        if self.world.chance(0.1):
            with suppress(CommandRefusedError):
                await self._request(lambda engine: engine.commands.abort(saga_id, OPERATOR))
                self.world.record("abort_in_undo", saga_id)
                return True
        return False

    def _audit(self, saga_id, client):
        world = self.world
        if client.exception():
            world.require(False, f"the client of {saga_id} got {client.exception()!r}")
            return

        saga = self._stored(saga_id)
        expected = client.result()
        world.require(saga.state is expected, f"S10, S12: {saga_id} is {saga.state}, not {expected}: {saga.failure}")
        world.require(not saga.attention_required and not saga.unproven, f"{saga_id} is unproven or has a dead letter")
        world.check_attempts(saga)
        for step in STEPS:
            done = world.effects[saga_id, step, ACTION]
            undone = world.effects[saga_id, step, Direction.COMPENSATION]
            is_right = done - undone == int(saga.state is SagaState.COMMITTED)
            world.require(is_right, f"S3, S4: {saga_id} is {saga.state}; {step}: {done=} {undone=}")

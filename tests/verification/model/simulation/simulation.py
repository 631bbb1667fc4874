"""Runs one seed: sagas and faults at random times, then a quiet period in which every saga must end."""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from amends_coordinator.core.guards import has_outcome
from amends_coordinator.core.locks import LOCK_TIMED_OUT
from amends_coordinator.core.model.commands import CommandRefusedError
from amends_coordinator.core.model.growing_saga import AddStep, Commit
from amends_coordinator.core.model.states import Direction, IntentState, SagaState
from amends_coordinator.ports.engine import Actor, SagaBusyError, StartRequest, StoppingError
from amends_coordinator.ports.ledger import LedgerUnavailableError, NodeFencedError
from tests.verification.model.simulation.node import LEASE_S, Node
from tests.verification.model.simulation.scheduler import ProcessLoop
from tests.verification.model.simulation.worker import Run
from tests.verification.model.simulation.workload import CANCEL, CHARGE, DECLINED, SIGNAL, Workload
from tests.verification.model.simulation.world import LATEST_REQUEST_S, World

NODES = 3
SAGAS = 20
FAULT_COUNT = 8
LOCKING_SAGAS = 14
FUNCTIONS = 4
ACCOUNTS = "ABCDE"
PATIENCE = ("patient", "patient", "patient", "patient", "impatient", "refusing")
FAULTY_S = 30
RECOVERY_S = 120
TIMED_FAULTS = ("pause", "partition", "outage")
FAULTS = (*TIMED_FAULTS, "crash", "drain", "node_clock_step", "database_clock_step")
IDLE_TIMEOUT_US = 30_000_000
STEPS = ("a", "b", "c", "d")
OPERATOR = Actor(actor="simulation", claimed_actor="", reason="")


@dataclass(frozen=True)
class Report:
    violations: list[str]
    unfinished: list[str]
    counts: dict[str, int]
    trace: list[str]

    def __add__(self, other):
        counts = Counter(self.counts) + Counter(other.counts)
        return Report(
            self.violations + other.violations, self.unfinished + other.unfinished, counts, self.trace + other.trace
        )


def simulate(
    seed: int, *, fencing: bool = True, locking_sagas: int = LOCKING_SAGAS, functions: int = FUNCTIONS
) -> Report:
    async def main():
        return await Simulation(World(seed, fencing=fencing)).run(locking_sagas, functions)

    with asyncio.Runner(loop_factory=ProcessLoop) as runner:
        return runner.run(main())


class Simulation:
    node_class = Node
    saga_count = SAGAS

    def __init__(self, world):
        self.world = world
        self.random = world.random
        self.nodes = []
        world.store.definitions.update(Workload().definitions)
        world.on_launch = lambda launch: world.network.spawn(Run(world, self._request, launch).drive())
        world.on_unstored_outcome = self._maybe_crash_owner

    async def run(self, locking_sagas, functions) -> Report:
        world = self.world
        spawn = self.world.network.spawn
        supervisors = [spawn(self._keep_running(f"n{index}")) for index in range(NODES)]
        clients = {f"s{index}": spawn(self._client(f"s{index}")) for index in range(self.saga_count)}
        clients |= {f"k{index}": spawn(self._client(f"k{index}", has_locks=True)) for index in range(locking_sagas)}
        clients |= {f"f{index}": spawn(self._client(f"f{index}", is_function=True)) for index in range(functions)}
        try:
            await asyncio.gather(asyncio.sleep(FAULTY_S), *(self._inject() for _ in range(FAULT_COUNT)))
            world.faulty = False
            await asyncio.wait(clients.values(), timeout=RECOVERY_S)
            await asyncio.sleep(LEASE_S)  # A node may take this long to notice that a saga is no longer its own.
            self._check_nodes(is_idle=all(client.done() for client in clients.values()))
            for supervisor in supervisors:
                supervisor.cancel()
            for node in self.nodes:
                node.exit()
            await asyncio.sleep(LATEST_REQUEST_S)  # Delayed requests still reach the participant.
            unfinished = [saga_id for saga_id, client in clients.items() if not client.done()]
            for saga_id, client in clients.items():
                if client.done():
                    self._audit(saga_id, client)
            world.turns.check_effects()
            return Report(world.violations[:], unfinished, dict(world.counts), world.trace[:])
        finally:
            await shut_down(self.nodes)

    async def _keep_running(self, name):
        while True:
            node = self.node_class(self.world, f"{name}.{len(self.nodes)}")
            if name != "n0":
                node.overlook_peers()
            self.nodes.append(node)
            await node.exited.wait()
            await asyncio.sleep(self.random.uniform(0.5, LEASE_S))

    async def _inject(self):
        world = self.world
        kind = self.random.choice(FAULTS)
        await asyncio.sleep(self.random.uniform(0, FAULTY_S))
        node = await self._pick_node()
        duration_s = self.random.uniform(0, 2.5 * LEASE_S)
        world.record(kind, f"node={node.id} duration={duration_s:.1f}" if kind in TIMED_FAULTS else node.id)
        match kind:
            case "crash":
                node.exit()
            case "drain":
                node.drain()
            case "pause":
                world.disturbed_nodes.add(node.id)
                node.paused = True
                await asyncio.sleep(duration_s)
                if not node.exited.is_set():
                    node.resume()
            case "partition":
                world.disturbed_nodes.add(node.id)
                node.partitioned_until_s = world.time() + duration_s
            case "outage":
                world.outage_until_s = world.time() + duration_s
            case "node_clock_step":
                node.clock_offset_s += self.random.uniform(-7_200, 7_200)
            case "database_clock_step":
                world.clock_offset_s += self.random.uniform(-30, 60)

    async def _maybe_crash_owner(self, saga_id):
        """Lose an outcome that a run has seen, as a crash at a random time seldom would.

        The run then stalls, so its next request may come before or after another node has retried the step.
        """
        owner = self.world.store.records[saga_id].stored.owner
        if self.world.chance(0.6):
            self.world.record("lost_outcome", f"{saga_id} {owner}")
            for node in self.nodes:
                if node.id == owner:
                    node.exit()
            await asyncio.sleep(self.random.choice((0, 3 * LEASE_S)))

    async def _pick_node(self):
        while not (serving := [node for node in self.nodes if node.serving]):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.5)
        return self.random.choice(serving)

    async def _request(self, send):
        """Send a request to random nodes until one replies. A paused node still handles it when it resumes."""

        async def handle(node):
            with suppress(LedgerUnavailableError, NodeFencedError, SagaBusyError, StoppingError):
                return [await send(node.engine)]

        while True:
            node = await self._pick_node()
            reply = node.spawn(handle(node))
            await asyncio.wait([reply], timeout=4)
            if reply.done() and not reply.cancelled() and reply.result():
                return reply.result()[0]
            await asyncio.sleep(0.5)

    async def _client(self, saga_id, *, has_locks=False, is_function=False):
        """Run one saga, and return the state that it must reach and the state that the client saw."""
        await asyncio.sleep(self.random.uniform(0, FAULTY_S))
        rolls_back = self.random.random() < 0.25
        if rolls_back:
            self.world.refused.add((saga_id, self.random.choice("abc")))
        if has_locks:
            await self._start_with_locks(saga_id)
        elif is_function:
            if self.random.random() < 0.4:
                self.world.returned.add(saga_id)
                rolls_back = True
            is_cancelled = self.random.random() < 0.4
            await self._start_function(saga_id, listens=is_cancelled or self.random.random() < 0.3)
            if is_cancelled:
                rolls_back |= await self._cancel(saga_id)
        elif self.random.random() < 0.4:
            rolls_back |= not await self._drive(saga_id)
        else:
            start = StartRequest(saga_id=saga_id, definition=self.random.choice(Workload().declared), input=b"")
            await self._request(lambda engine: engine.start(start))
        if self.random.random() < (0.5 if is_function else 0.25):
            await (self._next_pivot(saga_id) if is_function else asyncio.sleep(self.random.uniform(0, 2)))
            with suppress(CommandRefusedError):
                await self._request(lambda engine: engine.commands.abort(saga_id, OPERATOR))
                self.world.record("abort", saga_id)
                rolls_back = True
        while True:
            found = await self._request(lambda engine: engine.wait(saga_id, timeout_s=0.5))
            if found.saga.state.ended:
                return SagaState.COMPENSATED if rolls_back else SagaState.COMMITTED, found.saga.state
            await asyncio.sleep(3)

    async def _start_with_locks(self, saga_id, definition=None):
        accounts = self.random.sample(ACCOUNTS, self.random.choice((1, 1, 2, 2, 3)))
        definition = definition or Workload().locking[self.random.choice(PATIENCE)]
        start = StartRequest(saga_id=saga_id, definition=definition, input=Workload().transfer(accounts))
        self.world.record("start_with_locks", f"{saga_id} {definition.name} {''.join(accounts)}")
        self.world.turns.note_start(saga_id, accounts)
        await self._request(lambda engine: engine.start(start))
        self.world.turns.note_acknowledgement(saga_id)

    async def _start_function(self, saga_id, *, listens):
        """Start a saga function, and send its signal before or during the wait."""
        if not listens:
            self.world.without_listener.add(saga_id)
        self.world.refused.add((saga_id, DECLINED))
        start = StartRequest(saga_id=saga_id, definition=Workload().function, input=b"")
        if saga_id in self.world.returned and self.random.random() < 0.5:
            await self._start_with_locks(saga_id, Workload().locking_function)
        else:
            await self._request(lambda engine: engine.start(start))
        await asyncio.sleep(self.random.uniform(0, 8))
        with suppress(CommandRefusedError):  # The saga may roll back already.
            await self._request(lambda engine: engine.commands.signal(saga_id, OPERATOR, step=SIGNAL, payload=b""))

    async def _cancel(self, saga_id):
        """Cancel a function, and return whether that came before its second pivot."""
        if self.random.random() < 0.7:
            await self._last_list(saga_id)
        await asyncio.sleep(self.random.uniform(0, 0.3))
        with suppress(CommandRefusedError):  # The saga may roll back already, or have ended.
            stored = await self._request(
                lambda engine: engine.commands.signal(saga_id, OPERATOR, step=CANCEL, payload=b"")
            )
            if CHARGE not in stored.saga.plan.added:
                self.world.record("cancellation", saga_id)
                self.world.cancelled.add(saga_id)
        return saga_id in self.world.cancelled

    async def _last_list(self, saga_id):
        """Wait until a run has listed its waits just before the second pivot, or will no longer do so."""
        while True:
            saga = self.world.store.records[saga_id].stored.saga
            has_card = any(row.step.startswith(SIGNAL) and row.outcome_number for row in saga.intents)
            if (has_card and saga.function.listener) or CHARGE in saga.plan.added or saga.failure:
                return
            await asyncio.sleep(0.1)

    async def _next_pivot(self, saga_id):
        """Wait until a function has an open pivot or has ended. An abort at a random time would seldom meet one."""
        while True:
            saga = self.world.store.records[saga_id].stored.saga
            if saga.function.pivot or saga.state.ended:
                return
            await asyncio.sleep(0.2)

    async def _drive(self, saga_id):
        """Drive a saga with each request at a random node, and return whether the client committed it."""

        def execute(step, engine):
            return engine.added_steps.submit_and_wait(
                saga_id, AddStep(1, step), until=partial(is_done, step), timeout_s=2
            )

        def is_done(step, saga):
            return saga.failure is not None or has_outcome(saga.intent(step.name, Direction.ACTION))

        start = StartRequest(saga_id=saga_id, definition=Workload().header, input=b"")
        opened = await self._request(
            lambda engine: engine.added_steps.open(start, token="t", idle_timeout_us=IDLE_TIMEOUT_US)
        )
        saga = opened.saga
        for step in Workload().calls:
            while not is_done(step, saga):
                saga = (await self._request(partial(execute, step))).saga
            if saga.intent(step.name, Direction.ACTION).state is IntentState.REJECTED:
                await self._request(lambda engine: engine.commands.abort(saga_id, OPERATOR))
                return False
            if self.random.random() < 0.03:
                self.world.record("client_crash", saga_id)
                return False
        await self._request(lambda engine: engine.added_steps.submit(saga_id, Commit(1, Workload().commit_steps)))
        return True

    def _check_nodes(self, *, is_idle):
        for node in self.nodes:
            if is_idle and node.serving:
                self.world.require(not node.leaks(), f"S13: every saga has ended, and {node.id} holds {node.leaks()}")
            for error in node.telemetry.failures:
                self.world.require(
                    isinstance(error, LedgerUnavailableError), f"an executor of {node.id} failed: {error!r}"
                )

    def _audit(self, saga_id, client):
        world = self.world
        if client.exception():
            world.require(False, f"the client of {saga_id} got {client.exception()!r}")
            return
        expected, seen = client.result()
        saga = world.store.records[saga_id].stored.saga
        if saga.failure is not None and saga.failure.reason == LOCK_TIMED_OUT:
            world.record("lock_timeout", saga_id)
            world.turns.check_lock_timeout(saga)
            expected = SagaState.COMPENSATED
        world.require(seen is saga.state, f"S11: the client saw {saga_id} {seen}, but it is {saga.state}")
        world.require(saga.state is expected, f"S10, S12: {saga_id} is {saga.state}, not {expected}: {saga.failure}")
        world.require(not saga.dead_letters and not saga.unproven, f"{saga_id} is unproven or has a dead letter")
        world.check_attempts(saga)
        signals = [row.step for row in saga.intents if row.step.startswith(SIGNAL) and row.signal is not None]
        world.require(len(signals) <= 1, f"S3: {saga_id} has stored one signal as {signals}")
        for step in STEPS:
            stays = saga.state is SagaState.COMMITTED or (saga_id, step) in world.vouched
            allowed = [(1, 0)] if stays else [(0, 0), (1, 1)]
            done, undone = (world.effects[saga_id, step, each] for each in (Direction.ACTION, Direction.COMPENSATION))
            world.require((done, undone) in allowed, f"S3, S4: {saga_id} is {saga.state}; {step}: {done=} {undone=}")


async def shut_down(nodes):
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        for node in nodes:
            node.resume()
        await asyncio.sleep(0)
    for node in nodes:  # Clients have given up on some requests, so nothing has read their errors.
        await asyncio.gather(*node.tasks, return_exceptions=True)

"""What the nodes share: the database, a barrier participant, and the checks on every write and call.

The checks cite docs/internals/invariants.md.
"""

import asyncio
import random
from collections import Counter

from amends_coordinator.core.model.answer import AttemptResult, classify
from amends_coordinator.core.model.states import Direction
from amends_coordinator.ledger.memory.store import MemoryStore
from tests.support.timelines.stores import BarrierStore, Code, ReceivedCall, Result
from tests.verification.model.simulation.scheduler import Process

EPOCH_S = 1_800_000_000
LATEST_REQUEST_S = 20


class World:
    """One seed's state outside the nodes.

    Attributes:
        faulty: Whether replies may be lost and requests delayed.
        refused: The (saga id, step) pairs that the participant rejects.
        effects: How often each (saga id, step, direction) took effect.
    """

    def __init__(self, seed, *, fencing):
        self.random = random.Random(seed)
        self.time = asyncio.get_running_loop().time
        self.fencing = fencing
        self.faulty = True
        self.outage_until_s = self.clock_offset_s = 0.0
        self.store = MemoryStore(shared=True, clock=lambda: self.instant(self.clock_offset_s))
        self.network = Process()
        self.refused, self.disturbed_nodes = set(), set()
        self.effects, self.counts = Counter(), Counter()
        self.trace, self.violations = [], []
        self._barrier = BarrierStore()
        self._attempts, self._requests, self._end_states = set(), {}, {}

    def instant(self, offset_s):
        return round((EPOCH_S + self.time() + offset_s) * 1e6)

    def chance(self, probability):
        return self.faulty and self.random.random() < probability

    def record(self, kind, detail=""):
        self.counts[kind] += 1
        self.trace.append(f"{self.time():10.4f} {kind} {detail}")

    def require(self, holds, violation):
        if not holds:
            self.record("VIOLATION", violation)
            self.violations.append(violation)

    def check_write(self, node_id, saga_id):
        saga = self.store.records[saga_id].stored.saga
        self.record("write", f"{node_id} {saga_id} {saga.state}")
        self.require(not self.store.nodes[node_id].fenced, f"S7: fenced node {node_id} wrote {saga_id}")
        self.require(self._end_states.get(saga_id, saga.state) is saga.state, f"S8: {saga_id} changed after its end")
        if saga.state.ended:
            self._end_states[saga_id] = saga.state

    def check_call(self, node_id, request):
        attempt = f"{request.key}#{request.attempt}"
        self.record("call", f"{node_id} {attempt}")
        saga = self.store.records[request.saga_id].stored.saga
        intent = saga.intent(request.step, request.direction)
        self.require(intent and intent.attempt >= request.attempt, f"S1: {attempt} has no durable intent")
        self.require(attempt not in self._attempts, f"S1: {attempt} was sent twice")
        self._attempts.add(attempt)
        sent = (request.key, request.request)
        first = self._requests.setdefault((saga.id, request.step, request.direction), sent)
        self.require(sent == first, f"S2: {attempt} differs from the first attempt")
        self.require(not self.store.nodes[node_id].fenced, f"S7: fenced node {node_id} sent {attempt}")
        if request.direction is Direction.COMPENSATION:
            self.require(not saga.point_of_no_return_passed, f"S6: {attempt} is past the point of no return")

    async def deliver(self, request) -> AttemptResult:
        """Carry a call to the participant. Only first attempts miss their deadline, so no retry budget runs out."""
        is_late = request.attempt == 1 and self.chance(0.05)
        await asyncio.sleep(self.random.uniform(0, LATEST_REQUEST_S if is_late else 0.5))
        call = ReceivedCall(
            key=request.key,
            action_key=request.action_key or "",
            kind=request.kind.lower(),
            direction=request.direction.lower(),
            target="same",
            request=request.request,
        )
        result = await self._barrier.answer(call, lambda: self._handle(request))
        await asyncio.sleep(self.random.uniform(0, 0.5))
        if request.attempt == 1 and self.chance(0.05):
            result = Result(code=Code.UNAVAILABLE)
        outcome = classify(result.code.name, dict(result.trailers), parses=True)
        return AttemptResult(outcome=outcome, status_code=result.code.name, response=b"" if result.ok else None)

    async def _handle(self, request):
        if (request.saga_id, request.step) in self.refused:
            return Result(code=Code.FAILED_PRECONDITION)
        self.effects[request.saga_id, request.step, request.direction] += 1
        return Result()

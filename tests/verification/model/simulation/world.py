"""What the nodes share: the database, a barrier participant, and the checks on every write and call.

The checks cite docs/internals/invariants.md.
"""

import asyncio
import random
from collections import Counter
from typing import NamedTuple

from amends_coordinator.core.model.answer import AttemptResult, classify
from amends_coordinator.core.model.growing_saga import LAUNCH
from amends_coordinator.core.model.states import Direction, Outcome
from amends_coordinator.engine.execution.executor import ANSWER_DELAY_US
from amends_coordinator.ledger.memory.store import MemoryStore
from tests.support.timelines.stores import BarrierStore, Code, ReceivedCall, Result
from tests.verification.model.simulation.scheduler import Process
from tests.verification.model.simulation.turns import Turns
from tests.verification.model.simulation.workload import CHARGE, DECLINED

EPOCH_S = 1_800_000_000
LATEST_REQUEST_S = 20
TURNED_AWAY = AttemptResult(outcome=Outcome.NOT_SENT, status_code="RESOURCE_EXHAUSTED", full_limit="threads")


class LaunchAnswer(NamedTuple):
    attempt: int
    node_time: int
    loop_time_s: float


class World:
    """One seed's state outside the nodes.

    Attributes:
        faulty: Whether replies may be lost, requests delayed and calls turned away.
        refused: The (saga id, step) pairs that the participant rejects.
        effects: How often each (saga id, step, direction) took effect.
        lost_writes: The (node id, saga id) pairs of writes whose reply was lost.
        turns: The oracle of the sagas with locks.
        on_launch: Begins a run of a saga function.
        on_unstored_outcome: Awaited with the id of a saga whose run has got an outcome that the ledger lacks.
        without_listener: The functions that do not listen for a cancellation, and so may get such outcomes.
        launch_answers: By saga, the answer to a launch that a node has received and the ledger still lacks.
        aborted: The functions that have stored an abort during their first pivot.
        cancelled: The functions whose cancellation was acknowledged before their second pivot began.
        returned: The functions that end by rolling back past their point of no return.
        vouched: The (saga id, step) pairs that a run has vouched for, whether or not its request got an answer.
    """

    def __init__(self, seed, *, fencing):
        self.random = random.Random(seed)
        self.time = asyncio.get_running_loop().time
        self.fencing = fencing
        self.faulty = True
        self.outage_until_s = self.clock_offset_s = 0.0
        self.store = MemoryStore(shared=True, clock=lambda: self.instant(self.clock_offset_s))
        self.network = Process()
        self.refused = set()
        self.disturbed_nodes = set()
        self.lost_writes = set()
        self.effects = Counter()
        self.counts = Counter()
        self.trace = []
        self.violations = []
        self.turns = Turns(self)
        self.on_launch = None
        self.on_unstored_outcome = None
        self.without_listener = set()
        self.launch_answers = {}
        self.aborted = set()
        self.cancelled = set()
        self.returned = set()
        self.vouched = set()
        self._barrier = BarrierStore()
        self._attempts = set()
        self._requests = {}
        self._end_states = {}
        self._in_flight = {}
        self._sent = set()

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

    def check_write(self, node, saga_id):
        node_id = node.id
        saga = self.store.records[saga_id].stored.saga
        self.record("write", f"{node_id} {saga_id} {saga.state}")
        self.require(not self.store.nodes[node_id].fenced, f"S7: fenced node {node_id} wrote {saga_id}")
        self.require(self._end_states.get(saga_id, saga.state) is saga.state, f"S8: {saga_id} changed after its end")
        if saga.state.ended:
            self._end_states[saga_id] = saga.state
        self.turns.note_write(saga)
        if saga.function is not None:
            self._check_deferred_abort(saga)
            self._record_launch_answer(saga)
        self._check_slots(node, saga)

    def _check_slots(self, node, saga):
        slots = Counter(slot.queue.method for slot in node.slots)
        in_flight = {(call.key, call.method, call.attempt) for call in saga.intents if call.in_flight}
        new = Counter(method for _, method, _ in in_flight - self._in_flight.get(saga.id, set()))
        self.require(new <= slots, f"S13: {node.id} recorded an attempt of {saga.id} without a slot")
        self._in_flight[saga.id] = in_flight

    def _check_deferred_abort(self, saga):
        """The client repeats its abort, which could hide that the first one was lost."""
        if saga.function.abort_message is not None:
            self.record("deferred_abort", f"{saga.id} {saga.function.pivot}")
            if saga.function.pivot == DECLINED:
                self.aborted.add(saga.id)
        elif saga.id in self.aborted:
            self.require(saga.failure is not None, f"S10: {saga.id} goes on after an abort and a rejected pivot")

    def note_launch_answer(self, request, node_time):
        launch = self.store.records[request.saga_id].stored.saga.intent(LAUNCH, Direction.ACTION)
        if launch.in_flight and launch.attempt == request.attempt:
            self.launch_answers[request.saga_id] = LaunchAnswer(request.attempt, node_time, self.time())

    def _record_launch_answer(self, saga):
        """Count how answers reach the ledger. A request that records one gives the attempt its own, later time."""
        answer = self.launch_answers.get(saga.id)
        launch = saga.intent(LAUNCH, Direction.ACTION)
        if answer is None or (launch.in_flight and launch.attempt == answer.attempt):
            return

        del self.launch_answers[saga.id]
        attempt = next((past for past in launch.attempts if past.number == answer.attempt), None)
        if attempt is None or attempt.outcome is not Outcome.SUCCEEDED:
            self.record("launch_answer_lost", saga.id)
        elif attempt.end_time > answer.node_time:
            self.record("launch_answer_with_request", saga.id)
        elif (self.time() - answer.loop_time_s) * 1e6 >= ANSWER_DELAY_US:
            self.record("launch_answer_after_delay", saga.id)

    def check_attempts(self, saga):
        """Only a fault between an attempt's write and its call leaves an unsent attempt in the history."""
        for call in saga.intents:
            for each in call.attempts:
                name = f"{saga.id} {call.key} #{each.number}"
                has_cause = each.node in self.disturbed_nodes or (each.node, saga.id) in self.lost_writes
                was_sent = (saga.id, call.key, each.number, each.node) in self._sent
                self.require(was_sent or has_cause, f"S13: {name} is {each.outcome}, and was never sent")
                self.require(each.status_code != TURNED_AWAY.status_code, f"S13: {name} was turned away, and is kept")

    def note_turn_away(self, node_id, request):
        """The attempt did not run, so its number may be used again."""
        self.record("turn_away", f"{node_id} {request.key}#{request.attempt}")
        self._attempts.discard(f"{request.key}#{request.attempt}")

    def check_call(self, node, request):
        node_id = node.id
        attempt = f"{request.key}#{request.attempt}"
        self.record("call", f"{node_id} {attempt}")
        saga = self.store.records[request.saga_id].stored.saga
        intent = saga.intent(request.step, request.direction)
        self.require(intent and intent.attempt >= request.attempt, f"S1: {attempt} has no durable intent")
        self.require(attempt not in self._attempts, f"S1: {attempt} was sent twice")
        self._attempts.add(attempt)
        self._sent.add((saga.id, intent.key, request.attempt, node_id))
        self.require(request.slot in node.slots, f"S13: {attempt} was sent without a slot")
        sent = (request.key, request.request)
        first = self._requests.setdefault((saga.id, saga.key_name(request.step), request.direction), sent)
        self.require(sent == first, f"S2: {attempt} differs from the first attempt")
        self.require(not self.store.nodes[node_id].fenced, f"S7: fenced node {node_id} sent {attempt}")
        if request.direction is Direction.COMPENSATION and request.step not in saga.rewinding_steps:
            self.require(not saga.point_of_no_return_passed, f"S6: {attempt} is past the point of no return")
        if request.step == CHARGE:
            self.require(saga.id not in self.cancelled, f"S6: {attempt} charges after a cancellation")
        self.turns.check_call(node, saga)

    async def deliver(self, request) -> AttemptResult:
        """Carry a call to the participant. Only first attempts miss their deadline, so no retry budget runs out."""
        is_late = request.attempt == 1 and self.chance(0.05)
        await asyncio.sleep(self.random.uniform(0, LATEST_REQUEST_S if is_late else 0.5))
        if self.chance(0.1):
            return TURNED_AWAY
        call = ReceivedCall(
            key=request.key,
            action_key=request.action_key or "",
            kind=request.kind.lower(),
            direction=request.direction.lower(),
            target="same",
            request=request.request,
        )
        if request.step == LAUNCH:
            self.on_launch(request)
            result = Result()
        else:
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
        self.turns.note_effect(request.saga_id)
        return Result()

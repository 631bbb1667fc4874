"""Runs both sagas of a `Pair` under the same events, and compares what each round leaves behind.

After each round, the two sagas must agree on:

* the outcome, and whether an abort was accepted;
* the participant's effects and their order;
* the open dead letters, and the calls of the dead letter handler;
* whether `saga list` or an alert's gauge finds a stuck saga.

The comparison allows for the rules of child sagas. Only one saga of a family has the whole saga's timeout. A signal
goes to the saga that waits for it, and an abort to the outermost one on the same side of its point of no return as the
running child. A termination also goes to the sagas below that one. Its dead letters are retried at once, and what is
stuck is not compared afterwards. A parent that waits for a signal is listed as stalled even while its child is held,
whereas a hold on any call keeps the whole saga off that list.

Events:
    hold everything, hold definition, hold participant, release: A hold. The definition is that of the first saga.
    back_up, restore, release: A restore. It loses no write unless there is a backup.
    idle: The operator and the client do nothing.
    down, up: The participant refuses connections.
    crash, downtime: The coordinator is killed, for a lease or for a whole round.
    abort, terminate, run_now: See `Family.addressees`.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from itertools import zip_longest
from operator import attrgetter
from typing import NamedTuple

from amends.errors import PastPointOfNoReturnError, SignalNotExpectedError
from amends.v1 import operator_service_pb2 as pb
from amends_coordinator.core.model.states import IntentState, SagaState
from amends_coordinator.ledger.memory.ledger import measures_of
from amends_coordinator.ports.ledger.waiting import WaitKind
from tests.support.generated.actors import AUDIT, Operator
from tests.support.generated.declared import Decision, start
from tests.support.generated.evidence import BY_HAND, Evidence
from tests.support.generated.scenario import HANDLER
from tests.verification.generated.network import Network
from tests.verification.generated.pairs import ROUND_S
from tests.verification.generated.simulation import Simulation, run_quietly

SAGA_ID = "whole-0"
MAX_ROUNDS = 24
STUCK = timedelta(minutes=2)
"""Stands for the thresholds of `--stalled-for` and of the alerts."""
HOLDS = {
    "hold everything": {"scope": pb.Hold.SCOPE_EVERYTHING},
    "hold definition": {"scope": pb.Hold.SCOPE_DEFINITION, "target": "whole"},
    "hold participant": {"scope": pb.Hold.SCOPE_PARTICIPANT, "target": "left"},
}


class Observation(NamedTuple):
    """What users see at the end of a round, in the terms of the whole saga.

    Attributes:
        reply: Whether the round's abort was accepted.
        outcome: The final state, the failure's reason and `unproven`, once the saga has ended.
        effects: The changes to the participant's data so far, in their order.
        letters: The open dead letters.
        pages: The dead letters for which the handler has been called.
        listed: Whether `saga list` finds any saga with `--stalled-for` or `--attention`.
        alerts: The gauges of stuck sagas that are above their thresholds.
    """

    reply: str
    outcome: tuple
    effects: tuple
    letters: list
    pages: list
    listed: bool
    alerts: list


class Comparison(NamedTuple):
    """`differences` are those of the first round that has any. `rounds` has the whole saga's observations."""

    differences: list[str]
    rounds: list[Observation]
    trace: str


def compare(pair, *, trace=False):
    (whole, whole_text), (nested, nested_text) = (
        run_quietly(lambda saga=saga: PairSimulation(pair, saga).observe(trace=trace), pair.scenario.seed)
        for saga in (*pair.scenario.sagas, pair.nested)
    )
    text = f"whole:\n{whole_text}\nnested:\n{nested_text}"
    for number, (one, other) in enumerate(zip_longest(whole, nested)):
        if one is None or other is None:
            return Comparison([f"round {number}: only one saga has work left"], whole, text)
        if one != other:
            fields = zip(Observation._fields, one, other, strict=True)
            found = [f"round {number}: {name}: whole {a}, nested {b}" for name, a, b in fields if a != b]
            return Comparison(found, whole, text)
    return Comparison([], whole, text)


def _is_undo(saga_id):
    return "-undo" in saga_id


def _letter_of(saga_id, step, direction, reason):
    """A step of the saga that undoes a child stands for a compensation, whose dead letters have other reasons."""
    name = step.partition(".")[0]
    return (name, "COMPENSATION") if _is_undo(saga_id) or direction == "COMPENSATION" else (name, direction, reason)


class PairNetwork(Network):
    """Gives a call the same faults and delays, whichever saga makes it. Faults count the requests that are sent."""

    def __init__(self, scenario, databases):
        super().__init__(scenario, databases)
        self.is_down = False
        self.written = asyncio.Event()
        self._sent = Counter()
        self.backup_step = ""
        self.backup = None

    async def call(self, site, send):
        if site.step.partition(".")[0] == self.backup_step:
            await self.back_up()
        return await super().call(site, send)

    async def back_up(self):
        self.backup_step = ""
        self.rehearsal.send_heartbeat()
        self.backup = await self.rehearsal.back_up(1)

    async def restore(self):
        self.backup_step = ""
        self.rehearsal.send_heartbeat()
        await self.rehearsal.restore(self.backup, 1)
        self.backup = None

    async def write(self, site, commit):
        self.written.set()
        return await super().write(site, commit)

    def _fault_of(self, site):
        if self.is_down or site.step in (HANDLER, "kid"):
            return ""
        call = site.step, "compensation" if _is_undo(site.saga_id) else site.direction
        self._sent[call] += 1
        faults = self._scenario.sagas[0].step(site.step).faults
        return next((each.kind for each in faults if each.direction == call[1] and self._sent[call] <= each.count), "")

    def _is_active(self, kind, _participant=""):
        return kind == "down" and self.is_down

    def _fraction(self, _name):
        return 0.5


class Family:
    """Reads the first saga and its descendants from the ledger."""

    def __init__(self, rehearsal, saga):
        self._rehearsal = rehearsal
        self._saga = saga

    @property
    def sagas(self):
        return {saga_id: record.stored.saga for saga_id, record in self._rehearsal.records.items()}

    @property
    def has_work(self):
        """Calls of the handler for a termination's dead letters do not count. See `open_letters`."""
        sagas = (
            each for each in self.sagas.values() if "dead-letter" not in each.id or b"TERMINATED" not in each.input
        )
        return any(not each.state.ended or each.due_time or each.attention_required for each in sagas)

    def definition_of(self, saga_id):
        saga = self._saga
        for label in saga_id.split("~")[1:]:
            saga = saga.relative(label)
        return saga

    def addressees(self):
        """Return the sagas that get a command, outermost first. Only the first gets an abort.

        Each saga has its own point of no return, and that of the running child is the whole saga's. An ancestor on the
        other side of its own would refuse an abort that is in time, or undo a child for which it is too late.
        """
        sagas = self.sagas
        line = [SAGA_ID]
        while (child := sagas.get(f"{line[-1]}~kid")) and not child.state.ended:
            line.append(child.id)
        while len({sagas[each].point_of_no_return_passed for each in line}) > 1:
            del line[0]
        return line

    def failure_reason(self):
        """A parent learns of its child's failure only after the child's rollback, so it can be aborted meanwhile."""
        failure = self.sagas[SAGA_ID].failure
        if failure is None or failure.reason != "ABORTED":
            return failure and failure.reason
        failures = [saga.failure for saga in self.sagas.values() if saga.failure and saga.id.endswith("~kid")]
        return min([failure, *failures], key=attrgetter("time")).reason

    def open_letters(self, *, terminated=False):
        """A terminated parent parks its call to a child too, so those dead letters differ by design."""
        found = (
            (_letter_of(saga.id, each.step or "", str(each.direction or ""), str(each.reason)), saga.id, each.id)
            for saga in self.sagas.values()
            for each in saga.dead_letters
            if each.closed_time is None and (each.reason == "TERMINATED") == terminated
        )
        return sorted(found, key=lambda each: each[0])

    def awaits_signal_beside_held_child(self, saga_id):
        records = self._rehearsal.records
        below = [record for other_id, record in records.items() if other_id.startswith(f"{saga_id}~")]
        own_calls = [call for call in self.sagas[saga_id].intents if not call.is_child]
        awaits_signal = any(call.state is IntentState.WAITING for call in own_calls)
        return awaits_signal and any(record.waits(WaitKind.HOLD) for record in below)

    def waits(self):
        """Return the steps that wait now, with the ids of their sagas. A child takes no signal before it exists."""
        calls = ((call, saga.id) for saga in self.sagas.values() for call in saga.intents)
        return sorted((call.step, saga_id) for call, saga_id in calls if call.state is IntentState.WAITING)


class PairOperator(Operator):
    async def settle(self, letter_id):
        found = await self._host.client.get(self._evidence.saga_id)
        await self._settle(next(each for each in found.dead_letters if each.dead_letter_id == letter_id), found)


class PairSimulation(Simulation):
    """Runs one saga of a pair."""

    network_type = PairNetwork
    settings = (("sweep_interval_s", 20), ("heartbeat_interval_s", 600), ("lease_ttl_s", 3_000))

    def __init__(self, pair, saga):
        super().__init__(pair.scenario)
        self._pair = pair
        self._saga = saga
        self._family = Family(self._rehearsal, saga)
        self._operators = {}
        self._hold = None
        self._retrying = None
        self._network.backup_step = pair.backup_step
        self._rehearsal.fix_jitter()

    async def observe(self, *, trace):
        """Return the observation of each round, and the timeline."""
        observations = []
        events = iter(self._pair.events)
        reply = ""
        async with self._running() as host:
            host.quiet_s = 0
            if self._pair.first_hold:
                await self._inject_event(host, self._pair.first_hold)
            await start(host.client, Evidence(SAGA_ID, self._saga))
            while True:
                await asyncio.sleep(ROUND_S - self._now() % ROUND_S)
                observations.append(await self._observation(host, reply))
                if len(observations) == MAX_ROUNDS or not (self._family.has_work or self._network.backup):
                    break
                event = next(events, "")
                self._rehearsal.note(f"round {len(observations)}: {event}")
                reply = await (self._inject_event(host, event) if event else self._attend(host)) or ""
                self._rehearsal.wake()
                await asyncio.sleep(1)
        return observations, self._rehearsal.timeline() if trace else ""

    async def _inject_event(self, host, event):
        rehearsal = self._rehearsal
        match event:
            case "release":
                await host.command("ReleaseHold", pb.ReleaseHoldRequest(**self._hold, **AUDIT))
            case "back_up":
                await self._network.back_up()
            case "restore":
                await self._network.restore()
                self._hold = HOLDS["hold everything"]
            case "idle":
                pass
            case "down" | "up":
                self._network.is_down = event == "down"
            case "crash":
                rehearsal.kill()
            case "downtime":
                rehearsal.kill(restart_after=timedelta(seconds=ROUND_S))
                await asyncio.sleep(ROUND_S)
            case "abort" | "terminate" | "run_now":
                return await self._command(host, event)
            case _:
                self._hold = HOLDS[event]
                await host.command("PlaceHold", pb.PlaceHoldRequest(**self._hold, **AUDIT))
        return None

    async def _command(self, host, kind):
        addressees = self._family.addressees()
        if kind == "abort":
            try:
                await host.client.abort(addressees[0], "generated")
            except PastPointOfNoReturnError:
                return "refused"
            return "accepted"
        for saga_id in addressees:
            if kind == "terminate":
                await host.command("TerminateSaga", pb.TerminateSagaRequest(saga_id=saga_id, **AUDIT))
            else:
                await host.command("RetrySaga", pb.RetrySagaRequest(saga_id=saga_id, **AUDIT))
        if kind == "terminate" and self._retrying is None:
            self._retrying = self._rehearsal.later(self._retry_terminated(host))
        return None

    async def _retry_terminated(self, host):
        """Retry each terminated call as soon as the calls before it allow that."""
        while True:
            await self._network.written.wait()
            self._network.written.clear()
            await asyncio.sleep(1)
            for *_, letter_id in self._family.open_letters(terminated=True):
                await host.command("RetryDeadLetter", pb.RetryDeadLetterRequest(dead_letter_id=letter_id, **AUDIT))

    async def _attend(self, host):
        for _, saga_id, letter_id in self._family.open_letters()[:1]:
            saga = replace(self._family.definition_of(saga_id), operator=self._saga.operator)
            operator = self._operators.setdefault(saga_id, PairOperator(host, Evidence(saga_id, saga), None))
            await operator.settle(letter_id)
            return
        for name, saga_id in self._family.waits():
            step = self._family.definition_of(saga_id).step(name)
            if step.form == "wait_for" and step.signal_s is not None and step.signal_s <= self._now() + 1:
                decision = Decision(name, approved=step.behavior != "decline")
                with suppress(SignalNotExpectedError):
                    await host.client.signal(saga_id, name, decision, reason="generated")
                return

    async def _observation(self, host, reply):
        family = self._family
        rows = self._databases["left"].rows()
        first = family.sagas[SAGA_ID]
        outcome = (str(first.state), family.failure_reason(), first.unproven)
        # A termination can end a paused saga, but a parent must first read its child.
        has_ended = first.state.ended and not self._rehearsal.is_restoring
        changes = (row for row in rows if row.kind in ("do", "undo") and row.step != HANDLER and row.detail != BY_HAND)
        effects = tuple(f"{'undo' if _is_undo(r.saga_id) else r.kind} {r.step.partition('.')[0]}" for r in changes)
        notices = {row.saga_id: row.detail.split(" ") for row in rows if row.kind == "notice"}
        pages = sorted(_letter_of(*notice) for notice in notices.values() if notice[-1] != "TERMINATED")
        letters = [letter for letter, *_ in family.open_letters()]
        stuck = (False, []) if self._retrying else (await self._is_listed(host), self._alerts())
        return Observation(reply, outcome if has_ended else (), effects, letters, pages, *stuck)

    async def _is_listed(self, host):
        if any(saga.attention_required for saga in self._family.sagas.values()):
            return True
        stalled = [each.saga_id async for each in host.client.list(stalled_for=STUCK)] if self._family.has_work else []
        return any(not self._family.awaits_signal_beside_held_child(saga_id) for saga_id in stalled)

    def _alerts(self):
        """A parent stays `COMPENSATING` while its child needs an operator, so both alerts on rollbacks count as one."""
        now = self._rehearsal.instant
        measures = measures_of(list(self._rehearsal.records.values()), now)
        since = now - STUCK.total_seconds() * 1e6
        times = {
            "retrying": measures.oldest_stalled_time,
            "overdue": measures.oldest_due_time,
            "dead letter": measures.oldest_open_time,
            "rollback": 0 if measures.unfinished[SagaState.COMPENSATION_FAILED] else measures.oldest_compensating_time,
        }
        return [name for name, time in times.items() if time is not None and time < since]

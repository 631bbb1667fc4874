"""Injects a scenario's faults between the clients, the coordinator, its ledger and the participants."""

import asyncio
from collections import Counter
from contextlib import suppress
from unittest.mock import patch
from zlib import crc32

import grpc

from amends.testing import Answer, NoFault, Outcome
from amends_coordinator.ledger.memory.store import MemoryAccess
from amends_coordinator.ports.ledger import LedgerUnavailableError
from tests.support.generated.scenario import LONGEST_DELAY_S, RERUN_SUFFIX, UNGUARDED

RESET = Answer(outcome=Outcome.UNKNOWN, status_code="UNAVAILABLE", message="the connection was reset")
FULL = Answer(outcome=Outcome.NOT_SENT, status_code="RESOURCE_EXHAUSTED", message="no room", full_limit="threads")
UNDELIVERED = {
    "refuse": Answer(outcome=Outcome.NOT_SENT, message="the connection was refused"),
    "unimplemented": Answer(outcome=Outcome.WIRING_FAULT, status_code="UNIMPLEMENTED", message="no such method"),
    "reject": Answer(outcome=Outcome.REJECTED, status_code="FAILED_PRECONDITION", message="not now"),
    "data_loss": Answer(outcome=Outcome.UNKNOWN, status_code="DATA_LOSS", message="the request was damaged"),
}


class Network(NoFault):
    """The faults of one scenario. Delays are hashes of what they delay, so that shrinking changes few of them.

    Call faults:
        reset, lose_reply: The participant runs the call. The coordinator gets an error, or nothing.
        lose_request, late: The call times out. The participant never gets it, or gets it seconds later.
        duplicate: A copy arrives seconds later. No coordinator could see that, so unguarded participants are spared.
        refuse, unimplemented, reject, data_loss: The call fails without running.
        cut: The connection breaks within two seconds, if a long step is still working.
        crash: The coordinator dies once the participant has run the call.

    An attempt that is turned away comes again with the same number, and meets its fault then.

    Incidents:
        down, hung: A participant refuses connections, or never answers.
        ledger_outage, lose_write_reply: The ledger is unreachable, or a write reports a failure after its commit.
        crash_before_write, crash_after_write, crash_before_commit: A coordinator or a participant dies at that point.
        upgrade_before_call: The "upgraded" service gains its barrier between two calls.
        lose_api_replies: Clients lose every other reply.
        crash, crash_leaving_calls, hold, redeploy, sigterm, rollout, restore, clock_step, clock_correction: See
            `simulation.py`.

    Attributes:
        has_second_instance: During a rollout, a second instance gets some of the calls.
    """

    def __init__(self, scenario, databases):
        self._scenario = scenario
        self._databases = databases
        self._sagas = {saga.name: saga for saga in scenario.sagas}
        self._counts = Counter()
        self._turned_away = set()
        self.rehearsal = None
        self.has_second_instance = False

    async def call(self, site, send):
        kind = self._fault_of(site)
        name = f"{site.key} {site.attempt}"
        if self._is_active("down", site.participant):
            kind = "refuse"
        elif self._is_active("hung", site.participant):
            kind = "lose_request"
        elif self._scenario.has_limits and self._fraction(f"{name} full") < 0.3 and name not in self._turned_away:
            self._turned_away.add(name)
            await asyncio.sleep(self._latency_s(name))
            return FULL
        if ".Upgraded/" in site.method and "upgrade_before_call" in self._count("upgraded call"):
            self._databases[site.participant].upgraded = True
        if self.has_second_instance and self._goes_to_second_instance(site):
            self._databases[site.participant].second_instance.add((site.key, site.attempt))
        await asyncio.sleep(self._latency_s(name))
        if kind in UNDELIVERED:
            return UNDELIVERED[kind]
        if kind in ("late", "duplicate"):
            self.rehearsal.later(_delayed(send, 0.1 + self._fraction(name) * (LONGEST_DELAY_S - 1)))
        answer = await self._delivered(kind, name, send)
        if kind == "crash":
            self.rehearsal.kill()
        if answer is None or kind in ("lose_reply", "crash"):
            await asyncio.Event().wait()
        await asyncio.sleep(self._latency_s(f"{name} reply"))
        return RESET if kind == "reset" else answer

    async def _delivered(self, kind, name, send):
        """Return the answer, or None if the request does not arrive now."""
        if kind != "cut":
            return None if kind in ("late", "lose_request") else await send()
        with suppress(TimeoutError):
            return await asyncio.wait_for(send(), 2 * self._fraction(f"{name} cut"))
        return RESET

    async def write(self, site, commit):
        kinds = self._count("write")
        if "crash_before_write" in kinds:
            self.rehearsal.kill()
        result = await commit()
        if "crash_after_write" in kinds:
            self.rehearsal.kill()
        if "lose_write_reply" in kinds:
            raise LedgerUnavailableError("the reply was lost")
        return result

    @property
    def is_ledger_down(self):
        return self._is_active("ledger_outage")

    def ledger_outages(self):
        """Return a context manager. An outage also hits reads, sweeps and heartbeats, which have no hook."""
        opened = MemoryAccess._opened

        def open_unless_down(ledger):
            if self.is_ledger_down:
                raise LedgerUnavailableError("the database is unreachable")
            return opened(ledger)

        return patch.object(MemoryAccess, "_opened", open_unless_down)

    def commit(self, site):
        if "crash_before_commit" in self._count("commit"):
            raise SystemExit

    async def request(self, method, request, send):
        """Carry a client's request. As with gRPC, it may still arrive after the client has cancelled it."""
        self._counts["request"] += 1
        name = f"{method} {getattr(request, 'saga_id', '')} {getattr(request, 'step', '')}"
        is_lost = self._is_active("lose_api_replies") and self._counts["request"] % 2

        async def exchange():
            await asyncio.sleep(self._latency_s(name))
            try:
                return await send(), None
            except grpc.aio.AioRpcError as error:
                return None, error

        task = self.rehearsal.later(exchange())
        try:
            response, error = await asyncio.shield(task)
        except asyncio.CancelledError:
            if self._fraction(f"{name} cancel") < 0.3:
                task.cancel()
            raise
        await asyncio.sleep(self._latency_s(f"{name} reply"))
        if is_lost:
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), "reset")
        if error is not None:
            raise error
        return response

    def _goes_to_second_instance(self, site):
        """Usually an action's first attempt misses the barrier and later calls meet it, because that misleads it."""
        is_first = site.direction == "action" and site.attempt == 1
        is_old = self._fraction(f"{site.key} {site.attempt} instance") < (0.8 if is_first else 0.2)
        return is_old == (".Rolling/" in site.method)

    def _count(self, event):
        """Count an event, and return the kinds of the incidents that have its number."""
        self._counts[event] += 1
        return {each.kind for each in self._scenario.incidents if each.at_count == self._counts[event]}

    def _fault_of(self, site):
        first, *labels = site.saga_id.replace(RERUN_SUFFIX, "").split("~")
        saga = self._sagas[first.partition("-")[0]]
        for label in labels:
            saga = saga and saga.relative(label)
        if saga is None:  # the oracle reports this call
            return ""
        step = saga.step(site.step)
        faults = (each for each in step.faults if each.direction == site.direction and site.attempt <= each.count)
        kind = next((each.kind for each in faults), "")
        return "" if kind == "duplicate" and (step.guard in UNGUARDED or step.conflicts) else kind

    def _is_active(self, kind, participant=""):
        now_s = asyncio.get_running_loop().time()
        incidents = (each for each in self._scenario.incidents if (each.kind, each.participant) == (kind, participant))
        return any(each.at_s < now_s < each.at_s + each.duration_s for each in incidents)

    def _fraction(self, name):
        return crc32(f"{name} {self._scenario.seed} {name}".encode()) / 2**32

    def _latency_s(self, name):
        return 0.002 + 0.03 * self._fraction(name)


async def _delayed(send, delay_s):
    await asyncio.sleep(delay_s)
    await send()


class ClientChannel:
    """A client's channel to the coordinator, whose unary calls cross the network."""

    def __init__(self, network):
        self._network = network
        self._channel = network.rehearsal.channel

    def __getattr__(self, name):
        return getattr(self._channel, name)

    def unary_unary(self, method, *arguments, **options):
        call = self._channel.unary_unary(method, *arguments, **options)

        def send(request, **call_options):
            sent = type(request).FromString(request.SerializeToString())  # the SDK reuses its requests
            return self._network.request(method, sent, lambda: call(sent, **call_options))

        return send

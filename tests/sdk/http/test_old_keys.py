"""A keyed pivot outlasts an outage, and no key is used once its API may have forgotten it. Time is virtual."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta

import grpc
import httpx
import pytest

from amends import Guarantee, PastPointOfNoReturnError, Rejected, Retry, RunningSaga, Saga, Service
from amends.http import send
from amends.testing import OperatorRequiredError, Rehearsal, run
from amends.v1 import saga_pb2
from tests.sdk.http.steps import Stay

pytestmark = [pytest.mark.virtual_time, pytest.mark.invariant("S2")]

SECOND = timedelta(seconds=1)
MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
COMMITTED = saga_pb2.Saga.STATE_COMMITTED
TIMEOUT = httpx.ReadTimeout("no answer")
REFUSED = httpx.ConnectError("refused")
SLOW_RETRY = Retry(initial_delay=HOUR, maximum_delay=HOUR, total_timeout=7 * DAY)


@dataclass
class Bank:
    """An API whose writes all get `answer`, which is a status or an error. `keys` has one entry for each arrival."""

    answer: object = 503
    lookup_status: int = 200
    latency_s: float = 0
    finds: bool = False
    guarantee: Guarantee | None = Guarantee.KEY
    has_lookup: bool = True
    send_options: dict = field(default_factory=dict)
    keys: list = field(default_factory=list)

    async def respond(self, request):
        await asyncio.sleep(self.latency_s)
        if request.method == "GET":
            return httpx.Response(self.lookup_status, json=self.finds)
        if self.answer is not REFUSED:
            self.keys.append(request.headers["Idempotency-Key"])
        if isinstance(self.answer, Exception):
            raise self.answer
        return httpx.Response(self.answer)

    def rehearse(self, scene, *, form="pivot", **options):
        """Start a saga that makes one transfer, play the scene, and return the saga once it is at rest."""
        api = httpx.AsyncClient(base_url="http://bank.invalid", transport=httpx.MockTransport(self.respond))
        service = Service("old_keys.Bank", barrier=False, ignore_database_writes=True, guarantee=self.guarantee)

        @service.step
        async def transfer() -> str:
            await send(
                api, "POST", "/", rejected={422: "REFUSED"}, sealed={422}, use_action_key=True, **self.send_options
            )
            return "sent"

        async def find_transfer() -> str | None:
            return "found" if (await send(api, "GET", "/")).json() else None

        async def recall(response: str | None) -> None:
            if response is None:
                await transfer.function()

        if self.has_lookup:
            transfer.lookup(find_transfer)
        if form == "call":
            transfer.compensate(recall)

        @service.saga(timeout=14 * DAY)
        async def pay(saga: RunningSaga) -> None:
            await getattr(saga, form)(transfer(), **options)
            if form == "call":
                await saga.sleep("delivery", 2 * DAY)
                raise Rejected("lost in the post")

        declared = Saga("declared_pay", input=Stay)
        declared.pivot("transfer", transfer())

        async def main():
            async with Rehearsal({"bank": [service]}) as rehearsal:
                handle = await rehearsal.client.start(declared(Stay()) if form == "declared" else pay())
                await scene(rehearsal, handle)
                return await at_rest(rehearsal, handle)

        return run(main)

    def after_outage(self, length, *, answer=200, **options):
        async def scene(*_):
            await sleep(length)
            self.answer = answer
            self.lookup_status = 200

        return self.rehearse(scene, **options)


async def sleep(length):
    await asyncio.sleep(length.total_seconds())


async def at_rest(rehearsal, handle):
    try:
        return await rehearsal.settled(handle.saga_id)
    except OperatorRequiredError as error:
        return error.saga


def parked_after(saga):
    (letter,) = saga.dead_letters
    assert letter.reason == saga_pb2.DeadLetter.REASON_OUTCOME_UNKNOWN
    return letter.open_time.ToDatetime() - saga.create_time.ToDatetime()


@pytest.mark.parametrize(
    ("bank", "length", "form"),
    [
        (Bank(), 45 * SECOND, "pivot"),
        (Bank(answer=TIMEOUT), 20 * MINUTE, "pivot"),
        (Bank(has_lookup=False), 5 * MINUTE, "pivot"),
        (Bank(lookup_status=503), 45 * SECOND, "pivot"),
        (Bank(answer=502), 5 * MINUTE, "declared"),
    ],
    ids=["503", "timeout", "no lookup", "lookup is down", "declared"],
)
def test_pivot_with_a_declared_key_outlasts_an_outage(bank, length, form):
    saga = bank.after_outage(length, form=form)

    assert saga.state == COMMITTED
    assert (list(saga.dead_letters), saga.unproven) == ([], False)
    assert len(set(bank.keys)) == 1


def test_overtime_does_not_delay_the_lookup():
    saga = Bank(finds=True).after_outage(5 * MINUTE)

    assert saga.state == COMMITTED
    assert saga.end_time.ToDatetime() - saga.create_time.ToDatetime() < 40 * SECOND


def test_sealed_refusal_in_overtime_rolls_back():
    assert Bank().after_outage(5 * MINUTE, answer=422).failure.reason == "REFUSED"


def test_overtime_ends_after_an_hour_and_few_attempts():
    bank = Bank()

    assert HOUR <= parked_after(bank.after_outage(HOUR + 5 * MINUTE)) <= HOUR + 2 * MINUTE
    assert len(bank.keys) < 120


def test_idempotency_window_ends_overtime_sooner():
    assert 8 * MINUTE < parked_after(Bank().after_outage(15 * MINUTE, idempotency_window=10 * MINUTE)) <= 11 * MINUTE


@pytest.mark.parametrize(
    ("bank", "options"),
    [
        (Bank(answer=500), {}),
        (Bank(answer=400), {}),
        (Bank(guarantee=None), {}),
        (Bank(), {"guarantee": Guarantee.NONE}),
        (Bank(), {"at_most_once": True}),
        (Bank(), {"retry": Retry(total_timeout=30 * SECOND)}),
        (Bank(), {"retry": Retry(maximum_attempts=1_000)}),
    ],
    ids=["500", "400", "undeclared", "no guarantee", "at most once", "own budget", "own attempts"],
)
def test_other_pivots_get_no_overtime(bank, options):
    assert parked_after(bank.after_outage(2 * MINUTE, **options)) < 40 * SECOND


def test_slow_gateway_error_is_not_blamed_on_the_worker():
    saga = Bank(answer=504, latency_s=2).after_outage(MINUTE, retry=Retry(maximum_attempts=3))

    assert "returned 504" in saga.dead_letters[0].last_error
    assert "restarts" not in saga.dead_letters[0].last_error


@pytest.mark.parametrize("cause", ["coordinator is down", "bank is unreachable", "abort"])
@pytest.mark.parametrize("finds", [False, True])
def test_only_the_lookup_follows_a_long_gap_or_an_abort(cause, finds):
    bank = Bank()

    async def scene(rehearsal, handle):
        await sleep(2 * MINUTE)
        bank.keys.clear()
        bank.finds = finds
        if cause == "coordinator is down":
            rehearsal.kill(restart_after=2 * HOUR)
        elif cause == "bank is unreachable":
            bank.answer = REFUSED
        else:
            with suppress(TimeoutError, PastPointOfNoReturnError):  # The abort is stored, and the pivot decides it.
                await asyncio.wait_for(handle.abort("cancelled"), 1)
        await sleep(HOUR)
        bank.answer = 200
        await sleep(2 * HOUR)

    saga = bank.rehearse(scene)

    assert saga.state == COMMITTED if finds else parked_after(saga)
    assert not bank.keys


def after_refusals(bank, length, then=None, **options):
    """Let one attempt get the bank's answer, and refuse all connections for `length`."""

    async def scene(rehearsal, handle):
        await sleep(MINUTE)
        bank.answer = REFUSED
        await sleep(length)
        bank.answer = 200
        if then is not None:
            await then(rehearsal, await at_rest(rehearsal, handle))

    return bank.rehearse(scene, retry=SLOW_RETRY, **options)


@pytest.mark.parametrize(("finds", "state"), [(False, saga_pb2.Saga.STATE_RUNNING), (True, COMMITTED)])
def test_key_is_not_sent_after_a_day_of_refused_connections(finds, state):
    bank = Bank(finds=finds)

    assert after_refusals(bank, DAY).state == state
    assert len(bank.keys) == 1


@pytest.mark.parametrize(
    ("bank", "length", "options"),
    [
        (Bank(), 20 * HOUR, {}),
        (Bank(answer=REFUSED), 2 * DAY, {}),
        (Bank(), 2 * DAY, {"idempotency_window": 7 * DAY}),
        (Bank(send_options={"key_lifetime": None}), 2 * DAY, {}),
    ],
    ids=["young", "never sent", "long window", "no limit"],
)
def test_key_that_cannot_be_forgotten_is_sent(bank, length, options):
    saga = after_refusals(bank, length, **options)

    assert (saga.state, saga.unproven) == (COMMITTED, False)


async def force_retry(rehearsal, saga):
    (letter,) = saga.dead_letters
    with pytest.raises(grpc.aio.AioRpcError, match="may have expired"):
        await rehearsal.retry(letter.dead_letter_id)
    await rehearsal.retry(letter.dead_letter_id, forced=True)


def test_only_a_forced_retry_sends_an_old_key():
    bank = Bank(has_lookup=False)

    saga = after_refusals(bank, DAY, force_retry, form="retriable")

    assert (saga.state, saga.unproven, len(bank.keys)) == (COMMITTED, True, 2)


@pytest.mark.parametrize("options", [{}, {"idempotency_window": DAY}], ids=["default", "window"])
def test_forced_retry_does_not_cover_a_later_retry(options):
    """The forced attempt may have paid, and the bank has forgotten its key again when a bulk retry comes."""
    bank = Bank(has_lookup=False)

    async def retry_unforced(rehearsal, handle):
        await sleep(2 * DAY)
        letter = (await handle.get()).dead_letters[-1]
        with suppress(grpc.aio.AioRpcError):
            await rehearsal.retry(letter.dead_letter_id)
        await sleep(MINUTE)

    async def scene(rehearsal, handle):
        await retry_unforced(rehearsal, handle)
        bank.keys.clear()
        await rehearsal.retry((await handle.get()).dead_letters[-1].dead_letter_id, forced=True)
        await sleep(MINUTE)
        assert bank.keys

        bank.keys.clear()
        bank.answer = 200
        await retry_unforced(rehearsal, handle)

    saga = bank.rehearse(scene, **options)

    assert (saga.state, bank.keys) == (saga_pb2.Saga.STATE_RUNNING, [])


def test_compensation_that_needs_a_forgotten_key_waits_for_an_operator():
    """Without a response, the compensation repeats the transfer to learn its id, which would pay twice."""
    bank = Bank(has_lookup=False)

    async def check_and_force(rehearsal, saga):
        assert (saga.state, len(bank.keys)) == (saga_pb2.Saga.STATE_COMPENSATION_FAILED, 1)
        assert "idempotency window has passed" in saga.dead_letters[0].last_error
        await force_retry(rehearsal, saga)

    saga = after_refusals(bank, 4 * HOUR, check_and_force, form="call", idempotency_window=2 * HOUR)

    assert (saga.state, saga.unproven) == (saga_pb2.Saga.STATE_COMPENSATED, True)


def test_compensation_with_a_response_runs_after_the_window():
    saga = Bank(answer=200).after_outage(MINUTE, form="call", idempotency_window=HOUR)

    assert (saga.state, saga.unproven) == (saga_pb2.Saga.STATE_COMPENSATED, False)

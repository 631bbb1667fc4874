"""A service with `api=` repeats no key after 23 hours, whatever library sends its requests. Time is virtual."""

import asyncio
import math
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Committed, Guarantee, Rejected, Retry, RunningSaga, Saga, Service, WiringFault, current_step
from amends._steps.python_steps import handlers
from amends.testing import FaultMatrix, OperatorRequiredError, Rehearsal, monotonic, run
from amends.v1 import saga_pb2

pytestmark = [pytest.mark.virtual_time, pytest.mark.invariant("S2")]

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
ONCE = Retry(maximum_attempts=1, maximum_refusal_count=1)
FOR_DAYS = Retry(initial_delay=HOUR, maximum_delay=HOUR, total_timeout=3 * DAY)


@dataclass
class Order:
    cents: int = 500


class Bank:
    """A provider that forgets a key after `memory`, and the service that calls it as through a vendor's library.

    Attributes:
        failures: What the next calls raise. `WiringFault` comes before the work, and any other error after it.
    """

    def __init__(self, *failures, memory=DAY, **declared):
        self.failures = list(failures)
        self.entries = []
        self._memory_s = memory.total_seconds()
        self._expiry_s = {}
        self.service = Service("old_keys.Vendor", api=Guarantee.KEY, **declared)

        @self.service.step
        async def charge() -> str:
            return self._enter("charge")

        @charge.compensate
        async def refund(response: str) -> None:
            self._enter("refund")

        @self.service.step
        def pay_out() -> str:
            return self._enter("payout")

        @self.service.step(read_only=True)
        async def read_balance() -> str:
            return self._enter("read")

        self.charge = charge
        self.pay_out = pay_out
        self.read_balance = read_balance

    def _enter(self, entry):
        failure = self.failures.pop(0) if self.failures else None
        if isinstance(failure, WiringFault):
            raise failure

        key = current_step().key_uuid
        if monotonic() > self._expiry_s.get(key, -math.inf):
            self._expiry_s[key] = monotonic() + self._memory_s
            self.entries.append(entry)
        if failure is not None:
            raise failure
        return key

    def participants(self):
        return {"bank": [self.service]}

    def check(self, end):
        assert self.entries.count("charge") - self.entries.count("refund") == isinstance(end, Committed)

    def retry_after(self, delay, body, *, is_forced=False):
        """Run a saga function until it needs an operator, who retries it later. Return the saga after that.

        With `is_forced`, the operator then forces a second retry.
        """

        @self.service.saga(timeout=30 * DAY)
        async def sale(saga: RunningSaga) -> None:
            await body(saga)

        async def main():
            async with Rehearsal(self.participants()) as rehearsal:
                handle = await rehearsal.client.start(sale())
                (letter,) = (await at_rest(rehearsal, handle)).dead_letters
                await asyncio.sleep(delay.total_seconds())
                await rehearsal.retry(letter.dead_letter_id)
                if is_forced:
                    letter = (await at_rest(rehearsal, handle)).dead_letters[-1]
                    await rehearsal.retry(letter.dead_letter_id, forced=True)
                return await at_rest(rehearsal, handle)

        return run(main, longest=30 * DAY)

    def finish(self, saga):
        async def main():
            async with Rehearsal(self.participants()) as rehearsal:
                return await at_rest(rehearsal, await rehearsal.client.start(saga(Order())))

        return run(main, longest=30 * DAY)


async def at_rest(rehearsal, handle):
    try:
        return await rehearsal.settled(handle.saga_id)
    except OperatorRequiredError as error:
        return error.saga


def is_stopped_by_its_key(saga):
    return saga.dead_letters[-1].error_reason == "AMENDS_KEY_EXPIRED"


def test_pivot_is_not_paid_again_after_the_weekend():
    bank = Bank(ConnectionResetError())

    saga = bank.retry_after(3 * DAY, lambda saga: saga.pivot(bank.pay_out(), retry=ONCE))

    assert bank.entries == ["payout"]
    assert is_stopped_by_its_key(saga)


@pytest.mark.parametrize(
    ("delay", "of_service", "of_call"),
    [
        (22 * HOUR, {}, {}),
        (3 * DAY, {"idempotency_window": 7 * DAY}, {}),
        (3 * DAY, {}, {"idempotency_window": 7 * DAY}),
    ],
)
def test_pivot_is_repeated_within_its_window(delay, of_service, of_call):
    bank = Bank(ConnectionResetError(), memory=7 * DAY, **of_service)

    saga = bank.retry_after(delay, lambda saga: saga.pivot(bank.pay_out(), retry=ONCE, **of_call))

    assert saga.state == saga_pb2.Saga.STATE_COMMITTED
    assert bank.entries == ["payout"]


def test_operator_can_force_the_repeat():
    bank = Bank(ConnectionResetError())

    saga = bank.retry_after(3 * DAY, lambda saga: saga.pivot(bank.pay_out(), retry=ONCE), is_forced=True)

    assert saga.state == saga_pb2.Saga.STATE_COMMITTED
    assert saga.unproven
    assert bank.entries == ["payout", "payout"]


@pytest.mark.parametrize(("is_forced", "entries"), [(False, ["charge"]), (True, ["charge", "charge", "refund"])])
def test_only_a_forced_rollback_charges_again_for_a_lost_response(is_forced, entries):
    def charge_once(saga):
        return saga.call(bank.charge(), retry=ONCE, compensation_retry=ONCE)

    bank = Bank(ConnectionResetError(), WiringFault("the API key is wrong"))

    saga = bank.retry_after(3 * DAY, charge_once, is_forced=is_forced)

    assert bank.entries == entries
    assert is_stopped_by_its_key(saga)
    assert (saga.state == saga_pb2.Saga.STATE_COMPENSATED) == is_forced


@pytest.mark.parametrize(("failure", "is_stopped"), [(ConnectionResetError(), True), (WiringFault("no"), False)])
def test_refund_is_made_once_after_the_weekend(failure, is_stopped):
    async def charge_and_roll_back(saga):
        await saga.call(bank.charge(), compensation_retry=ONCE)
        raise Rejected("sold out")

    bank = Bank(None, failure)

    saga = bank.retry_after(3 * DAY, charge_and_roll_back)

    assert bank.entries == ["charge", "refund"]
    assert is_stopped_by_its_key(saga) == is_stopped


def test_read_is_repeated_at_any_time():
    bank = Bank(ConnectionResetError())

    saga = bank.retry_after(3 * DAY, lambda saga: saga.retriable(bank.read_balance(), retry=ONCE))

    assert saga.state == saga_pb2.Saga.STATE_COMMITTED


def test_long_saga_gets_no_warning_and_keeps_its_definition():
    bank = Bank()
    sale = Saga("sale", input=Order, timeout=30 * DAY)
    sale.step("charge", bank.charge(), retry=FOR_DAYS)

    assert bank.finish(sale).state == saga_pb2.Saga.STATE_COMMITTED
    assert "idempotency_window" not in "".join(bank.service.proto_files().values())


@pytest.mark.parametrize("has_window", [False, True])
def test_fault_matrix_finds_the_second_charge_of_a_provider_that_forgets_keys(has_window, monkeypatch):
    if not has_window:
        monkeypatch.setattr(handlers, "refuse_old_key", lambda *_, **__: None)
    sale = Saga("sale", input=Order, timeout=30 * DAY)
    sale.pivot("charge", Bank().charge(), retry=FOR_DAYS)
    matrix = FaultMatrix(sale, input=Order(), world=lambda: nullcontext(Bank()))

    result = matrix.run("sale/charge/action/reply-always-lost")

    assert result.consistent == has_window, result.report()
    assert has_window or "check" in result.findings[0]

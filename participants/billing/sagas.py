"""The saga functions: one renewal for each period of a subscription, and one payout for each day."""

from collections.abc import Awaitable
from datetime import datetime, timedelta
from itertools import count
from typing import Any

from amends import Retry, RunningSaga, Service, StepRejected
from billing import dates
from billing.accounts import Bill, Payout, Period, claim_payments, extend, read_bill, suspend
from billing.provider import CardUpdated, charge, transfer

ATTEMPT_LIMIT = 15  # Each new card adds an attempt.
PATIENT = Retry(total_timeout=timedelta(days=1), maximum_delay=timedelta(hours=1), maximum_refusal_count=100)
"""A renewal that gives up starts no next one. By default, a wrong API key would cause that after ten attempts."""

service = Service("billing.Sagas")


@service.saga(timeout=timedelta(days=400), signals={"card_updated": CardUpdated})
async def renewal(saga: RunningSaga, period: Period) -> None:
    """Charge for one period and start the next, or suspend the subscription. A cancellation rolls this back."""
    await saga.sleep("due", until=dates.due_time(period.start_time, period.month))

    retry_times: list[datetime] = []
    for attempt in count(1):
        bill = await saga.call(f"bill_{attempt}", read_bill(period), read_only=True, retry=PATIENT)
        if await succeeds(saga.pivot(f"charge_{attempt}", charge(bill.charge), retry=PATIENT), unless="CARD_DECLINED"):
            await saga.retriable("extend", extend(bill))
            return

        if attempt == 1:  # The nine days count from this bill, even if the renewal is late.
            retry_times = [bill.read_time + delay for delay in dates.RETRY_AFTER]

        if retry_times and attempt < ATTEMPT_LIMIT:
            if not await wait_for_new_card(saga, bill, retry_times[0]):
                retry_times.pop(0)
        elif await succeeds(saga.pivot(f"suspend_{attempt}", suspend(bill), retry=PATIENT), unless="BILL_OUTDATED"):
            return


async def succeeds(step: Awaitable[Any], *, unless: str) -> bool:
    """Catch only the expected rejection. Spent retries also reject a step, and must not suspend a customer."""
    try:
        await step
    except StepRejected as rejected:
        if rejected.reason != unless:
            raise
        return False
    return True


async def wait_for_new_card(saga: RunningSaga, bill: Bill, deadline: datetime) -> bool:
    """Signals queue up during the whole period, so skip those whose card is no newer than the declined one."""
    while event := await saga.wait_for("card_updated", CardUpdated, deadline=deadline, on_timeout="continue"):
        if event.version > bill.card_version:
            return True
    return False


@service.saga(timeout=timedelta(days=2))
async def payout(saga: RunningSaga, request: Payout) -> None:
    """Send the company's bank all payments that no other payout has claimed."""
    earnings = await saga.call("claim", claim_payments(request))
    if earnings.cents > 0:
        await saga.pivot("transfer", transfer(earnings), retry=PATIENT)

"""The steps on the application's database. The barrier makes each write safe to repeat."""

from dataclasses import dataclass
from datetime import UTC, datetime

from sqlalchemy import update
from sqlalchemy.ext.asyncio import AsyncSession

from amends import Rejected, Service, current_step, outbox
from billing.database import Payment, Subscription, sessions
from billing.provider import Charge, Transfer

MONTHS_AND_CENTS = {"monthly": (1, 900), "yearly": (12, 9_000)}


@dataclass
class Period:
    """The period that begins `month` months after the subscription's start. Its bill decides how long it is."""

    subscription_id: str
    start_time: datetime
    month: int = 0


@dataclass
class Bill:
    period: Period
    charge: Charge
    card_version: int
    read_time: datetime


@dataclass
class Payout:
    id: str


service = Service("billing.Accounts", barrier=sessions, concurrency=4)


def unpaid_period(subscription: Subscription) -> Period:
    return Period(subscription.id, datetime.fromtimestamp(subscription.start_s, UTC), subscription.paid_months)


def renewal_id(subscription: Subscription) -> str:
    """Name the saga of the unpaid period. An id runs only once, so a resumed subscription needs another."""
    saga_id = f"renewal-{subscription.id}-{subscription.paid_months}"
    return f"{saga_id}.{subscription.resume_count}" if subscription.resume_count else saga_id


def start_renewal(subscription: Subscription, session: AsyncSession) -> None:
    """Start that saga if the transaction commits. A start by name picks up a new version of the function."""
    outbox.start_saga("renewal", unpaid_period(subscription), saga_id=renewal_id(subscription), session=session)


@service.step
async def read_bill(period: Period) -> Bill:
    """Read what a saga function must not read itself: the current plan, card and time."""
    async with sessions() as session:
        subscription = await session.get_one(Subscription, period.subscription_id)
    if subscription.state == "cancelled":
        raise Rejected("the customer has cancelled", reason="CANCELLED")

    month_count, cents = MONTHS_AND_CENTS[subscription.plan]
    charge = Charge(subscription.id, period.month, month_count, cents, subscription.card)
    read_time = current_step().step_time
    assert read_time is not None  # The coordinator sends it with every call.
    return Bill(period, charge, subscription.card_version, read_time)


@service.transaction
async def extend(bill: Bill, session: AsyncSession) -> None:
    """Give the customer the months on the bill, even if they cancelled or changed plans during the charge."""
    subscription = await session.get_one(Subscription, bill.period.subscription_id, with_for_update=True)
    subscription.paid_months += bill.charge.month_count
    session.add(Payment(subscription_id=subscription.id, month=bill.period.month, cents=bill.charge.cents))
    if subscription.state == "active":
        start_renewal(subscription, session)


@service.transaction
async def suspend(bill: Bill, session: AsyncSession) -> None:
    subscription = await session.get_one(Subscription, bill.period.subscription_id, with_for_update=True)
    if subscription.state == "cancelled" or subscription.card_version > bill.card_version:
        raise Rejected("the subscription changed during the last charge", reason="BILL_OUTDATED")
    subscription.state = "suspended"


@service.transaction
async def claim_payments(payout: Payout, session: AsyncSession) -> Transfer:
    claim = update(Payment).where(Payment.payout_id.is_(None)).values(payout_id=payout.id)
    amounts = await session.scalars(claim.returning(Payment.cents))
    return Transfer(payout.id, sum(amounts))


@claim_payments.compensate
async def release_payments(payout: Payout, _: Transfer | None, session: AsyncSession) -> None:
    """Leave the payments to the next payout."""
    await session.execute(update(Payment).where(Payment.payout_id == payout.id).values(payout_id=None))

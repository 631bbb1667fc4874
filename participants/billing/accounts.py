"""The steps on the application's database. The barrier makes each write safe to repeat."""

from dataclasses import dataclass
from datetime import datetime

from sqlalchemy import ColumnElement, update
from sqlalchemy.ext.asyncio import AsyncSession

from amends import Service, current_step, outbox
from billing.database import Payment, Subscription, sessions


@dataclass
class Period:
    """The period that begins `month` months after the subscription's start. Its bill decides how long it is."""

    subscription_id: str
    month: int


@dataclass
class Charge(Period):
    month_count: int
    cents: int
    card: str


@dataclass
class CardUpdated:
    """The provider's webhook. It numbers a subscription's cards, because events can repeat or arrive out of order."""

    subscription_id: str
    card: str
    version: int


service = Service("billing.Accounts", barrier=sessions, concurrency=4)


async def load(subscription_id: str) -> Subscription:
    async with sessions() as session:
        return await session.get_one(Subscription, subscription_id)


async def change(subscription_id: str, *conditions: ColumnElement[bool], **values: object) -> Subscription:
    matching = update(Subscription).filter_by(id=subscription_id).where(*conditions)
    async with sessions.begin() as session:
        await session.execute(matching.values(**values, revision=Subscription.revision + 1))
    return await load(subscription_id)


async def save_card(event: CardUpdated) -> Subscription:
    is_newer = Subscription.card_version < event.version
    return await change(event.subscription_id, is_newer, card=event.card, card_version=event.version)


def start_renewal(session: AsyncSession, subscription: Subscription) -> None:
    """Start a saga if the transaction commits. A start by name picks up a new version of the function."""
    period = Period(subscription.id, subscription.paid_months)
    outbox.start_saga("renewal", period, saga_id=f"renewal-{subscription.id}-{period.month}", session=session)


@service.transaction
async def claim_period(session: AsyncSession, period: Period) -> datetime | None:
    """Give the unpaid period to the first saga that asks, and return its due time.

    A second saga gets None, because it would charge with other idempotency keys.
    """
    subscription = await session.get_one(Subscription, period.subscription_id, with_for_update=True)
    if subscription.renewal_id or subscription.paid_months != period.month:
        return None
    subscription.renewal_id = current_step().saga_id
    return subscription.due_time


@service.transaction
async def extend(session: AsyncSession, paid: Charge) -> None:
    """Give the customer the months that they paid for, even if they cancelled or changed plans during the charge."""
    subscription = await session.get_one(Subscription, paid.subscription_id, with_for_update=True)
    subscription.paid_months += paid.month_count
    subscription.renewal_id = None
    subscription.sending_until_s = 0
    session.add(Payment(subscription_id=subscription.id, month=paid.month, cents=paid.cents))
    if subscription.state == "active":
        start_renewal(session, subscription)


@service.transaction
async def claim_payments(session: AsyncSession, payout_id: str) -> int:
    """Assign the unclaimed payments to a payout, and return their sum in cents."""
    claim = update(Payment).filter_by(payout_id=None).values(payout_id=payout_id)
    amounts = await session.scalars(claim.returning(Payment.cents))
    return sum(amounts)


@claim_payments.compensate
async def release_payments(session: AsyncSession, payout_id: str) -> None:
    """Leave the payments to the next payout."""
    await session.execute(update(Payment).filter_by(payout_id=payout_id).values(payout_id=None))

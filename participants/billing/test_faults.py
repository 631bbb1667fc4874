"""Checks the money after every fault at every call. `pytest --fault-all` runs all cases instead of a sample."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Self

import httpx
import pytest
from sqlalchemy import select, text

from amends import Committed, SagaClient, Service
from amends.testing import End, FaultMatrix, MatrixCase, Scenario, Webhook
from billing.accounts import CardUpdated, Period
from billing.app import SERVICES
from billing.database import Payment, Subscription, sessions
from billing.fake_provider import DECLINED_CARD, FakeProvider
from billing.sagas import card_updated, payout, renewal
from billing.testing import api_client, isolated


class World:
    def __init__(self) -> None:
        self.provider = FakeProvider()

    @classmethod
    @asynccontextmanager
    async def open(cls, card: str = "valid", state: str = "active") -> AsyncGenerator[Self]:
        """Begin with one subscription that has paid for its first month."""
        world = cls()
        subscription = Subscription(id="club", plan="monthly", card=card, state=state, paid_months=1, start_s=START_S)

        async with isolated(httpx.MockTransport(world.provider.answer)):
            async with sessions.begin() as session:
                session.add(subscription)
                session.add(Payment(subscription_id="club", month=0, cents=900))
            yield world

    def participants(self) -> Mapping[str, Sequence[Service]]:
        return {"billing": SERVICES}


class RenewalWorld(World):
    async def check(self, end: End) -> None:
        """No relay runs here, so the next renewal stays in the outbox."""
        async with sessions() as session:
            subscription = await session.get_one(Subscription, "club")
            recorded = list(await session.scalars(select(Payment.cents).where(Payment.month > 0)))
            start_count = await session.scalar(text("SELECT count(*) FROM amends_outbox"))

        charged = [charge.cents for charge in self.provider.paid]
        is_renewed = isinstance(end, Committed) and subscription.state == "active"
        expected = [900] if is_renewed else []

        assert charged == expected, f"charged: {charged}"
        assert recorded == expected, f"recorded: {recorded}"
        assert subscription.paid_months == 1 + len(charged), f"paid months: {subscription.paid_months}"
        assert start_count == len(charged), f"next renewals: {start_count}"
        if subscription.state == "suspended":
            assert len(self.provider.attempts) == 4, f"suspended after {self.provider.attempts}"


class PayoutWorld(World):
    async def check(self, end: End) -> None:
        async with sessions() as session:
            claimed = list(await session.scalars(select(Payment.cents).where(Payment.payout_id.is_not(None))))
        sent = [transfer.cents for transfer in self.provider.transfers]
        expected = [900] if isinstance(end, Committed) else []

        assert sent == expected, f"sent: {sent}"
        assert claimed == expected, f"claimed: {claimed}"


async def post_event(client: SagaClient, _: World, saga_id: str, event: CardUpdated) -> None:
    async with api_client(client) as http:
        response = await http.post("/webhooks/cards", json=asdict(event))
    response.raise_for_status()


PERIOD = Period("club", month=1)
START_S = datetime(2099, 12, 1, 0, 5, tzinfo=UTC).timestamp()  # Virtual time begins on 1 January 2100.

RENEWAL = FaultMatrix(
    renewal(PERIOD),
    world=RenewalWorld.open,
    scenarios=[Scenario("cancelled", world=lambda: RenewalWorld.open(state="cancelled"), expect=Committed)],
)

# The matrix also withholds the new card, which leads through every retry to the suspension.
DECLINED = FaultMatrix(
    renewal(PERIOD),
    world=lambda: RenewalWorld.open(card=DECLINED_CARD),
    signals={card_updated: Webhook(post_event, CardUpdated("club", "valid", version=1))},
)

PAYOUT = FaultMatrix(payout(), world=PayoutWorld.open)


@pytest.mark.fault_matrix(RENEWAL, sample=True)
@pytest.mark.fault_matrix(PAYOUT, sample=True)
def test_the_tables_match_the_providers_records(fault_case: MatrixCase) -> None:
    result = fault_case.run()

    assert not result.warnings


@pytest.mark.fault_matrix(DECLINED, sample=True)
def test_a_declined_card_is_replaced_or_suspended(fault_case: MatrixCase) -> None:
    result = fault_case.run()

    assert not result.warnings

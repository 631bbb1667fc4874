"""Checks the money after every fault at every call. `pytest --fault-all` runs all cases instead of a sample."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from tempfile import TemporaryDirectory
from unittest.mock import patch

import httpx
import pytest
from sqlalchemy import select
from starlette.types import Receive, Scope, Send

from amends import Committed, Compensated, CompensationFailed, SagaClient, Service
from amends.testing import FaultMatrix, MatrixCase, Scenario, Webhook
from wallet import accounts, payments, settings
from wallet.accounts import Account, Entry
from wallet.app import app
from wallet.fake_provider import BAD_IBAN, DECLINED_CARD, FakeProvider
from wallet.sagas import Payout, Transfer, payout, transfer

End = Committed[None] | Compensated | CompensationFailed
OPENING_BALANCES = {"ann": 100, "bob": 0, "cy": 0}


class World:
    """Fresh accounts and a fresh provider, and what the sagas with these inputs may do to them."""

    def __init__(self, inputs: Sequence[Transfer | Payout]) -> None:
        self.inputs = inputs
        self.provider = FakeProvider()

    def participants(self) -> Mapping[str, Sequence[Service]]:
        return {"wallet": [accounts.service, payments.service]}

    async def check(self, end: End) -> None:
        await self.check_all([end])

    async def check_all(self, ends: Sequence[End]) -> None:
        committed = [request for request, end in zip(self.inputs, ends, strict=True) if isinstance(end, Committed)]
        transfers = [request for request in committed if isinstance(request, Transfer)]
        payouts = [request for request in committed if isinstance(request, Payout)]
        expected = dict(OPENING_BALANCES)
        for sent in transfers:
            expected[sent.source] -= sent.cents
            expected[sent.target] += sent.cents
        for paid in payouts:
            expected[paid.account] -= paid.cents

        async with accounts.sessions() as session:
            balances = {account.name: account.cents for account in await session.scalars(select(Account))}
            overdrawn = list(await session.scalars(select(Entry.account).where(Entry.balance < 0)))
        orders = [order for order in self.provider.payouts.values() if order.status != "cancelled"]
        assert not overdrawn, f"overdrawn: {overdrawn}"
        assert balances == expected, f"balances: {balances}"
        assert len(self.provider.charges) == len(transfers), f"fees: {self.provider.charges}"
        assert len(orders) == len(payouts), f"payouts: {orders}"


@asynccontextmanager
async def opened(*inputs: Transfer | Payout) -> AsyncGenerator[World]:
    world = World(inputs)
    api = httpx.AsyncClient(base_url="https://provider.example", transport=httpx.MockTransport(world.provider.answer))
    with TemporaryDirectory() as folder, patch.object(payments, "api", api):
        async with accounts.connect(f"sqlite+aiosqlite:///{folder}/wallet.db"):
            async with accounts.sessions.begin() as session:
                session.add_all(Account(name=name, cents=cents) for name, cents in OPENING_BALANCES.items())
            yield world


async def post_event(client: SagaClient, _: World, saga_id: str, status: str) -> None:
    """Call the application's webhook as the provider does."""

    async def app_with_client(scope: Scope, receive: Receive, send: Send) -> None:
        # This state replaces that of the lifespan, which would start another coordinator.
        await app({**scope, "state": {"client": client}}, receive, send)

    event = {"reference": saga_id, "status": status}
    headers = {"Webhook-Secret": settings.WEBHOOK_SECRET}
    async with httpx.AsyncClient(base_url="http://wallet", transport=httpx.ASGITransport(app_with_client)) as http:
        response = await http.post("/webhooks/payouts", json=event, headers=headers)
    response.raise_for_status()


ANN_PAYS_BOB = Transfer("ann", "bob", 60, card="valid")
BOB_PAYS_CY = Transfer("bob", "cy", 60, card="valid")
ANN_CASHES_OUT = Payout("ann", iban="valid", cents=60)
BOB_CASHES_OUT = Payout("bob", iban="valid", cents=60)
PAID = {"settlement": Webhook(post_event, "pending", "paid")}
DECLINED = {"settlement": Webhook(post_event, "pending", "declined")}

TRANSFER = FaultMatrix(
    transfer,
    input=ANN_PAYS_BOB,
    world=lambda: opened(ANN_PAYS_BOB),
    scenarios=[
        Scenario("no-funds", input=BOB_PAYS_CY, expect=Compensated),
        Scenario("declined-card", input=replace(ANN_PAYS_BOB, card=DECLINED_CARD), expect=Compensated),
    ],
)
PAYOUT = FaultMatrix(
    payout,
    input=ANN_CASHES_OUT,
    signals=PAID,
    world=lambda: opened(ANN_CASHES_OUT),
    scenarios=[
        Scenario("bad-iban", input=replace(ANN_CASHES_OUT, iban=BAD_IBAN), expect=Compensated),
        Scenario("declined", signals=DECLINED, expect=Compensated),
    ],
)
# Bob has only what Ann is sending him. Without the locks, he spends it before her transfer rolls back.
SPENDING = FaultMatrix.concurrent(
    transfer, inputs=[ANN_PAYS_BOB, BOB_PAYS_CY], world=lambda: opened(ANN_PAYS_BOB, BOB_PAYS_CY), name="spending"
)
CASHING_OUT = FaultMatrix.concurrent(
    [(transfer, ANN_PAYS_BOB), (payout, BOB_CASHES_OUT)],
    signals=PAID,
    world=lambda: opened(ANN_PAYS_BOB, BOB_CASHES_OUT),
    name="cashing-out",
)


@pytest.mark.fault_matrix(TRANSFER, sample=True)
def test_a_transfer_moves_all_or_nothing(fault_case: MatrixCase) -> None:
    fault_case.run()


@pytest.mark.fault_matrix(PAYOUT, sample=True)
def test_a_payout_is_paid_or_refunded(fault_case: MatrixCase) -> None:
    fault_case.run()


@pytest.mark.fault_matrix(SPENDING)
def test_no_transfer_spends_a_credit_that_is_undone(fault_case: MatrixCase) -> None:
    fault_case.run()


@pytest.mark.fault_matrix(CASHING_OUT)
def test_no_payout_spends_a_credit_that_is_undone(fault_case: MatrixCase) -> None:
    fault_case.run()

"""The steps that call the payment provider. It recognizes a repeated request by its `Idempotency-Key`."""

from dataclasses import asdict, dataclass

import httpx

from amends import Service, current_step
from amends.http import send
from wallet import settings


@dataclass
class Fee:
    card: str
    cents: int


@dataclass
class Receipt:
    charge_id: str


@dataclass
class BankPayment:
    iban: str
    cents: int


# These steps promise to commit no database write before a request. Nothing would undo one after a rejection.
service = Service("wallet.Payments", barrier=False, ignore_database_writes=True)
api = httpx.AsyncClient(base_url=settings.PROVIDER_URL, headers={"Api-Key": settings.PROVIDER_KEY})


def is_unknown_key(response: httpx.Response) -> bool:
    """Tell the provider's own 404 from that of a proxy."""
    return bool(response.json()["error"] == "unknown_key")


@service.step
async def charge(fee: Fee) -> Receipt:
    # The provider stores a refusal under the key, so the refusal is `sealed`: it counts even after a lost reply.
    response = await send(api, "POST", "/charges", json=asdict(fee), rejected={402: "CARD_DECLINED"}, sealed={402})
    return Receipt(response.json()["id"])


@charge.lookup
async def find_charge(fee: Fee) -> Receipt | None:
    response = await send(api, "GET", f"/charges/{current_step().action_key_uuid}", gone=is_unknown_key)
    return Receipt(response.json()["id"])


@service.step
async def pay_out(payment: BankPayment) -> None:
    """Order a payment. The provider reports its progress to the webhook, with the `reference` that it gets here."""
    order = {**asdict(payment), "reference": current_step().saga_id}
    await send(api, "POST", "/payouts", json=order, rejected={422: "BAD_IBAN"}, sealed={422})


@pay_out.compensate
async def cancel_payout(payment: BankPayment, _: None) -> None:
    """Cancel by key, which also stops an order that has yet to arrive."""
    key = current_step().action_key_uuid
    await send(api, "POST", f"/payouts/{key}/cancel", rejected={409: "ALREADY_PAID"})

"""The steps that call the payment provider. It recognizes a repeated request by its `Idempotency-Key`."""

from dataclasses import asdict, dataclass
from datetime import timedelta

import httpx

from amends import Service, current_step
from amends.http import send
from billing import settings


@dataclass
class Charge:
    subscription_id: str
    month: int
    month_count: int
    cents: int
    card: str


@dataclass
class Transfer:
    payout_id: str
    cents: int


@dataclass
class Receipt:
    id: str


@dataclass
class CardUpdated:
    """The provider's webhook. It numbers a subscription's cards, because events can repeat or arrive out of order."""

    subscription_id: str
    card: str
    version: int


KEY_LIFETIME = timedelta(hours=23)
"""Keep this below the time for which your provider remembers a key. A later retry would pay again."""

service = Service("billing.Provider", barrier=False, ignore_database_writes=True, idempotency_window=KEY_LIFETIME)
api = httpx.AsyncClient(base_url=settings.PROVIDER_URL)


@service.step
async def charge(request: Charge) -> Receipt:
    # The provider stores a refusal under the key, so the refusal is `sealed`: it counts even after a lost reply.
    response = await send(api, "POST", "/charges", json=asdict(request), rejected={402: "CARD_DECLINED"}, sealed={402})
    return Receipt(response.json()["id"])


@charge.lookup
async def find_charge(request: Charge) -> Receipt | None:
    return await find_receipt()


@service.step
async def transfer(request: Transfer) -> Receipt:
    response = await send(api, "POST", "/transfers", json=asdict(request))
    return Receipt(response.json()["id"])


@transfer.lookup
async def find_transfer(request: Transfer) -> Receipt | None:
    return await find_receipt()


async def find_receipt() -> Receipt:
    path = f"/receipts/{current_step().action_key_uuid}"
    response = await send(api, "GET", path, gone=lambda answer: answer.json()["error"] == "no_receipt")
    return Receipt(response.json()["id"])

"""Steps whose payloads have secrets, excluded fields or validators."""

from dataclasses import dataclass, field
from uuid import uuid4

from pydantic import BaseModel, Field, SecretStr, field_validator

from amends.adk import saga_stage
from tests.sdk.adk.chat import Job, jobs, record


@dataclass
class Hold:
    status: str = "held"
    token: str = field(default="", repr=False)


@jobs.step
async def hold(job: Job) -> Hold:
    return Hold(token=f"token-{job.name}")


@jobs.step
async def capture(request: Hold) -> None:
    record(f"{request.status} {request.token}")


class Bill(BaseModel):
    price: int
    tip: int | None = 10
    coupon: str | None = None

    @field_validator("price")
    @classmethod
    def to_cents(cls, price):
        return price * 100


@jobs.step
async def settle_bill(request: Bill) -> None:
    record((request.price, request.tip))


class Card(BaseModel):
    number: SecretStr
    holder: str = "a"


CARD = '{"number": "4242"}'


@jobs.step
async def bill_card(request: Card) -> None:
    record(request.number.get_secret_value())


def billing(read):
    return saga_stage(bill_card, request=lambda state: Card(number=read(state)["number"]), read_only=True)


class Parcel(BaseModel):
    name: str
    note: str = Field("none", exclude=True)


PARCEL = '{"name": "a", "note": "door 7"}'


@jobs.step
async def deliver(request: Parcel) -> None:
    record(request.note)


@dataclass
class Order:
    name: str
    reference: str = field(default_factory=lambda: uuid4().hex)

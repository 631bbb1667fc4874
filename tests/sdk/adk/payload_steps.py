"""Steps whose payloads have secrets, excluded fields or validators."""

from dataclasses import dataclass, field
from uuid import uuid4

from pydantic import BaseModel, field_validator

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


@dataclass
class Order:
    name: str
    reference: str = field(default_factory=lambda: uuid4().hex)

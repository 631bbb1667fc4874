"""A step gets an `output_schema` plan as it was validated: once, and with its secrets."""

import json

import pytest
from pydantic import BaseModel, field_validator

from amends.adk import saga_stage
from tests.agents.chat import effects, jobs, record, rehearsed
from tests.agents.test_stages import COMMITTED, planner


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


@pytest.mark.parametrize(("nulls", "tip"), [({}, 10), ({"tip": None}, None), ({"coupon": None}, 10)])
@pytest.mark.parametrize("pauses", [False, True])
@rehearsed
async def test_plan_with_a_null_is_validated_once(chat, nulls, tip, pauses):
    plan = planner(json.dumps({"price": 5, **nulls}), output_schema=Bill)
    paying = saga_stage(settle_bill, input_key="plan", read_only=True, require_confirmation=pauses)
    outcome = await chat.start(chat.sequence(plan, paying), True)
    assert (await chat.answer(0) if pauses else outcome, effects) == (COMMITTED, [(500, tip)])

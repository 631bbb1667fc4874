"""A step gets an `output_schema` plan as it was validated: once, and with its sensitive fields."""

import json

import pytest
from pydantic import BaseModel, Field

from amends.adk import saga_stage
from tests.sdk.adk.chat import effects, with_chat, work
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.payload_steps import Bill, settle_bill
from tests.sdk.adk.stages import pause, planner

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("nulls", "tip"), [({}, 10), ({"tip": None}, None), ({"coupon": None}, 10)])
@pytest.mark.parametrize("pauses", [False, True])
@with_chat
async def test_plan_with_a_null_is_validated_once(chat, nulls, tip, pauses):
    plan = planner(json.dumps({"price": 5, **nulls}), output_schema=Bill)
    paying = saga_stage(settle_bill, input_key="plan", read_only=True, require_confirmation=pauses)
    outcome = await chat.start(chat.sequence(plan, paying), True)
    assert (await chat.answer(0) if pauses else outcome) == COMMITTED
    assert effects == [(500, tip)]


class Door(BaseModel):
    name: str = Field(repr=False)


@with_chat
async def test_sensitive_field_of_a_plan_survives_a_pause(chat):
    plan = planner('{"name": "door 7"}', output_schema=Door)
    await chat.start(chat.sequence(plan, pause(), saga_stage(work, input_key="plan")), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["door 7"]

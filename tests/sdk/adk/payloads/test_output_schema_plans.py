"""A step gets an `output_schema` plan as it was validated: once, and with its secrets."""

import json
from uuid import uuid4

import pytest
from google.adk.tools import AgentTool
from pydantic import BaseModel, Field, SecretStr

from amends.adk import saga_stage
from tests.sdk.adk.chat import agent, effects, with_chat, work
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.payload_steps import CARD, PARCEL, Bill, Card, Parcel, bill_card, billing, deliver, settle_bill
from tests.sdk.adk.stages import editing, pause, planner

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


class Wallet(BaseModel):
    cards: list[Card]


class GeneratedCard(BaseModel):
    number: SecretStr = Field(default_factory=lambda: SecretStr(uuid4().hex))


WALLET = '{"cards": [{"number": "4242"}, {"number": "1111", "holder": "b"}]}'


@pytest.mark.parametrize("how", ["pivot", "request", "edited", "list"])
@with_chat
async def test_secret_of_a_plan_survives_a_pause(chat, how):
    plan = planner(WALLET, output_schema=Wallet) if how == "list" else planner(CARD, output_schema=Card)
    edits = [editing(lambda state: state.update({"plan": {**state["plan"], "holder": "b"}}))] * (how == "edited")
    if how == "pivot":
        root = chat.sequence(plan, pause(), pivot=lambda state: bill_card(Card(**state["plan"])))
    else:
        last = billing(lambda state: state["plan"]["cards"][0] if how == "list" else state["plan"])
        root = chat.sequence(plan, *edits, pause(), last)
    await chat.start(root, True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["4242"]


@with_chat
async def test_stage_asks_once_for_a_plan_with_a_secret(chat):
    asking = saga_stage(bill_card, input_key="plan", read_only=True, require_confirmation=True)
    await chat.start(chat.sequence(planner(CARD, output_schema=Card), asking), True)
    assert await chat.answer(0) == COMMITTED
    assert len(chat.questions) == 1
    assert effects == ["4242"]


@pytest.mark.parametrize("how", ["generated", "delegated", "reordered"])
@with_chat
async def test_mask_that_cannot_be_restored_rolls_back(chat, how):
    if how == "generated":
        agents = [planner("{}", output_schema=GeneratedCard), pause(), billing(lambda state: state["plan"])]
    elif how == "delegated":
        boss = agent("boss", ("planner", {"request": "go"}), tool=AgentTool(planner(CARD, output_schema=Card)))
        agents = [boss, pause(), billing(lambda state: state["plan"])]
    else:
        reorder = editing(lambda state: state.update({"plan": {"cards": state["plan"]["cards"][::-1]}}))
        last = billing(lambda state: state["plan"]["cards"][0])
        agents = [planner(WALLET, output_schema=Wallet), reorder, pause(), last]

    await chat.start(chat.sequence(*agents), True)
    status, reason = await chat.answer(0)
    assert status == "compensated"
    assert effects == []
    assert "only the mask" in reason


class Parcels(BaseModel):
    parcels: list[Parcel]


PARCELS = f'{{"parcels": [{PARCEL}, {{"name": "b"}}]}}'


def delivering(chat, reader, read, *agents):
    if reader == "request":
        return chat.sequence(*agents, saga_stage(deliver, request=read, read_only=True))
    if reader == "pivot":
        return chat.sequence(*agents, pivot=lambda state: deliver(Parcel(**read(state))))
    return chat.sequence(*agents, then=lambda state: [deliver(Parcel(**read(state)))])


@pytest.mark.parametrize("reader", ["request", "pivot", "then"])
@pytest.mark.parametrize("how", ["plain", "edited", "list", "field"])
@with_chat
async def test_excluded_field_of_a_plan_reaches_the_step(chat, reader, how):
    plan = planner(PARCELS, output_schema=Parcels) if how == "list" else planner(PARCEL, output_schema=Parcel)
    edits = [editing(lambda state: state.update({"plan": {**state["plan"], "name": "b"}}))] * (how == "edited")
    read = {
        "list": lambda state: state["plan"]["parcels"][0],
        "field": lambda state: {"name": "b", "note": state["plan"]["note"]},
    }.get(how, lambda state: state["plan"])
    await chat.start(delivering(chat, reader, read, plan, *edits, pause()), True)
    assert await chat.answer(0) == COMMITTED
    assert effects == ["door 7"]
    assert "door 7" not in str(chat.state)


@with_chat
async def test_excluded_field_does_not_reach_a_step_that_lacks_it(chat):
    root = chat.sequence(planner(PARCEL, output_schema=Parcel), saga_stage(work, input_key="plan"))
    assert await chat.start(root) == COMMITTED
    assert effects == ["a"]


@pytest.mark.parametrize("reader", ["request", "then"])
@pytest.mark.parametrize("how", ["copied", "delegated", "reordered"])
@with_chat
async def test_excluded_field_that_cannot_be_restored_rolls_back(chat, reader, how):
    plan = planner(PARCEL, output_schema=Parcel)
    if how == "copied":
        agents = [plan, editing(lambda state: state.update({"copy": state["plan"]}))]
    elif how == "delegated":
        agents = [agent("boss", ("planner", {"request": "go"}), tool=AgentTool(plan))]
    else:
        reorder = editing(lambda state: state.update({"plan": {"parcels": state["plan"]["parcels"][::-1]}}))
        agents = [planner(PARCELS, output_schema=Parcels), reorder]

    def read(state):
        return state["plan"]["parcels"][1] if how == "reordered" else state["copy" if how == "copied" else "plan"]

    await chat.start(delivering(chat, reader, read, *agents, pause()), True)
    status, reason = await chat.answer(0)
    assert status == "compensated"
    assert effects == []
    assert "sensitive field 'note'" in reason

"""A session is usable after a rollback, and its next saga does not build on undone work."""

import pytest
from google.adk.agents import BaseAgent, LoopAgent
from google.adk.events import Event, EventActions
from google.adk.tools import AgentTool
from google.adk.workflow import Workflow

from amends import DefinitionError
from amends.adk import current_saga, saga_stage
from tests.sdk.adk.chat import Job, agent, effects, with_chat, work
from tests.sdk.adk.nesting import router, transfer
from tests.sdk.adk.outcomes import COMMITTED
from tests.sdk.adk.stages import asking

pytestmark = pytest.mark.slow


def store(key: str, value: str, tool_context):
    tool_context.state[key] = value


def storing(key, value):
    return "store", {"key": key, "value": value}


def reading(key):
    return saga_stage(work, name=key, request=lambda state: Job(state[key]))


def shop(order, place):
    """Return an agent that keeps the cart, and its call that starts the checkout."""
    root = agent("root", tool=store, sub_agents=[order] if place == "router" else [])
    root.tools += [AgentTool(order)] * (place == "tool")
    return root, transfer(order.name) if place == "router" else (order.name, {"request": "go"})


@pytest.mark.parametrize("place", ["router", "tool"])
@pytest.mark.parametrize("cart", ["an earlier turn", "the failed turn"])
@with_chat
async def test_cart_survives_failed_checkouts_until_one_commits(chat, place, cart):
    root, buy = shop(chat.sequence(reading("cart"), reading("address")), place)

    async def turn(*calls):
        root.model.calls += calls
        return await chat.start(root)

    fill = [storing("cart", "tea"), storing("address", "rejected")]
    if cart == "an earlier turn":
        await turn(fill.pop(0))
    assert "no thanks" in (await turn(*fill, buy))[1]
    assert "no thanks" in (await turn(buy))[1]
    assert await turn(storing("address", "Oslo"), buy) == COMMITTED
    assert effects == ["tea", "undo tea"] * 2 + ["tea", "Oslo"]
    assert "another order's" in (await turn(buy))[1]


@pytest.mark.parametrize("place", ["router", "tool"])
@with_chat
async def test_stage_does_not_read_what_an_undone_saga_wrote(chat, place):
    clerk = agent("clerk", storing("receipt", "r1"), "rejected", tool=store)
    clerk.tools += agent("other").tools[:1]
    root, buy = shop(chat.sequence(clerk, reading("receipt")), place)
    for reason in ("no thanks", "another order's"):
        root.model.calls.append(buy)
        assert reason in (await chat.start(root))[1]


@with_chat
async def test_cart_of_a_saga_that_may_still_commit_is_refused(chat):
    root, buy = shop(chat.sequence(reading("cart"), asking("pay")), "router")
    root.model.calls += [storing("cart", "tea"), buy, buy]
    await chat.start(root, True)
    assert "another order's" in (await chat.send("again"))[1]


@with_chat
async def test_input_key_of_an_earlier_turn_is_refused_with_advice(chat):
    root, buy = shop(chat.sequence(saga_stage(work, input_key="cart")), "router")
    for call in (storing("cart", "tea"), buy):
        root.model.calls.append(call)
        await chat.start(root)
    assert chat.state["saga_reason"].endswith("use request=")
    assert effects == []


@with_chat
async def test_cart_that_the_sequence_fills_survives_in_a_user_key(chat):
    clerk = agent("clerk", storing("user:cart", "tea"), storing("address", "rejected"), tool=store)
    order = chat.sequence(clerk, saga_stage(work, request=lambda state: Job(state["user:cart"])), reading("address"))
    assert "no thanks" in (await chat.start(order))[1]
    clerk.model.calls.append(storing("address", "Oslo"))
    assert await chat.start(order) == COMMITTED
    assert effects == ["tea", "undo tea", "tea", "Oslo"]


class Cashier(BaseAgent):
    async def _run_async_impl(self, ctx):
        if not ctx.session.state.get("paid"):
            await current_saga().call("charge", work(Job("charge")))
            actions = EventActions(state_delta={"paid": True})
            yield Event(author=self.name, invocation_id=ctx.invocation_id, actions=actions)


@pytest.mark.parametrize("place", ["root", "router", "workflow", "tool"])
@with_chat
async def test_reset_key_makes_the_next_saga_charge_again(chat, place):
    root = order = chat.sequence(Cashier(name="cashier"), reading("address"), reset_keys=["paid"])
    order.coordinator = chat.rehearsal.client
    if place == "workflow":
        root = Workflow(name="flow", edges=[("START", order)])
    elif place != "root":
        root, buy = shop(order, place)

    for address, status in [("rejected", "compensated"), ("Oslo", "committed")]:
        if place in ("router", "tool"):
            root.model.calls.append(buy)
        assert (await chat.start(root, state_delta={"address": address}))[0] == status
        assert chat.state["paid"] is True

    assert effects == ["charge", "undo charge", "charge", "Oslo"]


@with_chat
async def test_paused_saga_gets_its_own_reset_key_back(chat):
    await chat.start(router(chat.sequence(asking("a"), Cashier(name="cashier"), reset_keys=["paid"])), True)
    chat.root.model.calls.append(transfer("Pipeline"))
    await chat.send("another")
    assert [await chat.answer(1), await chat.answer(0), effects] == [COMMITTED, COMMITTED, ["a", "charge"] * 2]


@with_chat
async def test_nested_sequence_cannot_reset_a_key(chat):
    inner = chat.sequence(Cashier(name="cashier"), name="inner", reset_keys=["paid"])
    with pytest.raises(DefinitionError, match="list its reset_keys on the outer"):
        chat.sequence(inner)


@with_chat
async def test_next_turn_of_a_loop_does_not_read_what_a_tool_wrote_in_the_last_saga(chat):
    order = chat.sequence(agent("clerk", storing("cart", "tea"), tool=store), reading("cart"))
    _, reason = await chat.start(LoopAgent(name="twice", max_iterations=2, sub_agents=[order]))
    assert reason.endswith("no agent wrote the state key 'cart' in this saga")
    assert effects == ["tea"]

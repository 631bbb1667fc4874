"""Any text names a step, and `required_steps` accepts only that step (S3, S4)."""

from contextlib import suppress

import pytest
from langgraph.types import Command

from amends.langgraph import current_saga, current_sync_saga
from tests.sdk.langgraph.nodes import asks, buy, buys, fails
from tests.support.client.orders import Item, take

NAMES = ["reserve_tea_42", "x" * 64, "reserve_TEA-42", "reserve_TEA 42", "x" * 65, "x" * 66, "42", "茶", "杯"]


async def test_each_name_acts_once_across_a_restart(shop):
    async def reserves(state):
        for name in NAMES:
            await buy(name)
        await asks(state)

    await shop.start(graph := shop.chain(reserves), required_steps=NAMES)
    assert (await shop.run(graph, Command(resume=True))).status == "committed"
    assert shop.log == NAMES
    steps = {each.step for each in (await shop.client.get("s")).intents}
    # Paused sagas have stored these names, so they must never change.
    assert {"reserve_tea_42", "x" * 64, "reserve_tea_42_0be933bb36881618"} <= steps


async def test_sync_node_names_its_steps_by_their_data(shop):
    def reserves(state):
        current_sync_saga().on_compensated("sorry_TEA-42", take(Item("sorry")))
        current_sync_saga().call("reserve_TEA-42", take(Item("tea")))

    run = await shop.start(shop.chain(reserves, fails))
    assert [saga async for saga in shop.client.watch("s")]  # The watch ends after the `on_compensated` step.
    assert type(run.error) is KeyError
    assert shop.log == ["tea", "undo tea", "sorry"]


async def test_name_that_is_no_text_rolls_back_even_if_the_error_is_caught(shop):
    async def hides(state):
        with suppress(Exception):
            await current_saga().call(42, take(Item("tea")))

    assert (await shop.start(shop.chain(hides))).status == "compensated"


@pytest.mark.parametrize(
    ("required", "ran"),
    [("charge", "charge_preview"), ("charge", "charge_2"), ("charge", "Charge"), ("pay A-1", "pay A_1")],
    ids=["suffix", "number", "case", "punctuation"],
)
async def test_required_step_is_matched_exactly(shop, required, ran):
    await shop.start(graph := shop.chain(buys(ran), asks), required_steps=[required])
    run = await shop.run(graph, Command(resume=True))
    assert run.status == "compensated"
    assert shop.log == [ran, f"undo {ran}"]
    assert "required steps did not succeed" in str(run.error)

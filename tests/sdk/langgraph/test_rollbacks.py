"""The next saga on a thread does not build on the work that a rollback has undone (S3, S4)."""

import asyncio
import operator
from typing import Annotated, TypedDict
from unittest.mock import patch

import pytest
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command

from amends.langgraph._resumes import invocation
from tests.sdk.langgraph.nodes import asks, buy, buys, fails
from tests.support.client.orders import Item, take

pytestmark = pytest.mark.slow


def extend(notes, updates):
    return [*notes, *(note for update in updates for note in update)]


class Order(TypedDict, total=False):
    item: str
    city: str
    paid: bool
    notes: Annotated[list, operator.add]
    history: Annotated[list, DeltaChannel(extend)]


async def pays(state):
    if not state.get("paid"):
        await buy("charge")
    return {"paid": True, "notes": ["paid"]}


async def ships(state):
    await buy("ship", state["item"])


def checkout(checkpointer, *nodes, **options):
    builder = StateGraph(Order).add_sequence([(f"n{number}", node) for number, node in enumerate(nodes)])
    return builder.add_edge(START, "n0").compile(checkpointer, **options)


@pytest.mark.parametrize("ending", ["error", "pivot", "abort", "forgotten"])
async def test_saga_after_a_refund_charges_again(shop, ending):
    graph = checkout(shop.saver, pays, ships)
    given = {"item": "tea" if ending in ("pivot", "abort") else "sold-out"}
    options = {"pivot": {"pivot": lambda _: take(Item("sold-out"))}, "abort": {"interrupt_before": ["n1"]}}
    await shop.run(graph, given, **options.get(ending, {}))
    async with shop.client.attach("s") as saga:
        await saga.abort()
    failed = await graph.aget_state(shop.config)
    get = shop.client.get
    with patch.object(shop.client, "get", lambda saga_id: get("unknown" if ending == "forgotten" else saga_id)):
        run = await shop.run(graph, {"item": "cup"}, saga_id="t")
    assert (run.status, run.values["notes"], shop.names("t")) == ("committed", ["paid"], ["charge", "cup"])
    late = await shop.run(graph, given)
    assert (late.status, late.values, late.values["paid"]) == ("compensated", failed.values, True)
    assert failed.values in [each.values async for each in graph.aget_state_history(shop.config)]


@pytest.mark.parametrize("saver", ["sqlite", "memory"])
@pytest.mark.parametrize("restores", [True, False], ids=["current", "stored_without_forks"])
async def test_saga_after_two_rollbacks_starts_from_the_last_commit(shop, monkeypatch, saver, restores):
    graph = checkout(shop.saver if saver == "sqlite" else InMemorySaver(), ships)
    for item, saga_id in [("tea", "a"), ("sold-out", "b"), ("sold-out", "c"), ("cup", "d")]:
        with monkeypatch.context() as patches:
            if saga_id == "c" and not restores:
                patches.setattr(invocation, "restore", lambda *_: asyncio.sleep(0))
            run = await shop.run(graph, {"item": item, "notes": [saga_id], "history": [saga_id]}, saga_id=saga_id)
    assert (run.status, run.values["notes"], run.values["history"]) == ("committed", ["a", "d"], ["a", "d"])


async def test_subgraph_with_its_own_state_forgets_a_refunded_charge(shop):
    payment = checkout(True, pays)

    async def calls(state):
        if state["item"] != "gift":
            await payment.ainvoke({})

    graph = checkout(shop.saver, asks, calls, ships)
    for item in ("sold-out", "gift", "cup"):
        await shop.run(graph, {"item": item}, saga_id=item)
        run = await shop.run(graph, Command(resume=True), saga_id=item)
    assert (run.status, shop.names("cup")) == ("committed", ["charge", "cup"])


@pytest.mark.parametrize(("when", "city"), [("before", "Oslo"), ("during", None), ("after", "Oslo")])
async def test_edit_outside_the_failed_run_is_kept(shop, when, city):
    async def edit(now):
        if now == when:
            await graph.aupdate_state(shop.config, {"city": "Oslo"})

    graph = checkout(shop.saver, pays, ships)
    await shop.run(checkout(shop.saver, buys("pot")), {"item": "pot"}, saga_id="first")
    await edit("before")
    await shop.run(graph, {"item": "sold-out"}, interrupt_before=["n1"])
    await edit("during")
    assert (await shop.run(graph, None)).status == "compensated"
    await edit("after")
    run = await shop.run(graph, {"item": "cup"}, saga_id="t")
    assert (run.values.get("city"), run.values["notes"], shop.names("t")) == (city, ["pot", "paid"], ["charge", "cup"])


async def test_start_after_a_rollback_is_safe_to_repeat(shop):
    await shop.run(checkout(shop.saver, pays, fails), {"item": "tea"})
    graph = checkout(shop.saver, pays, ships)
    with patch.object(invocation.Invocation, "invoke", side_effect=ConnectionError), pytest.raises(ConnectionError):
        await shop.run(graph, {"item": "cup"}, saga_id="t")
    runs = await asyncio.gather(*(shop.run(graph, {"item": "cup"}, saga_id="t") for _ in range(2)))
    assert ({run.status for run in runs}, shop.names("t")) == ({"committed"}, ["charge", "cup"])

"""A LangGraph order that waits for a person's approval. Any process can start it or answer it."""

from datetime import timedelta
from typing import Any, TypedDict

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from agent_shop.services import Address, Item, Money, Receipt, charge, notify, price, reserve, ship
from amends import SagaClient
from amends.langgraph import GraphRun, current_saga, run_graph


class Order(TypedDict):
    sku: str
    quantity: int
    city: str
    cents: int
    parcel: int


async def stock(state: Order) -> dict[str, int]:
    saga = current_saga()
    item = Item(state["sku"], state["quantity"])
    await saga.call("reserve", reserve(item))
    total = await saga.call("price", price(item))
    return {"cents": total.cents}


async def approval(state: Order) -> None:
    if not interrupt(f"Charge {state['cents']} cents?"):
        raise PermissionError("the order was declined")


async def payment(state: Order) -> None:
    await current_saga().call("charge", charge(Money(state["cents"])))


async def dispatch(state: Order) -> dict[str, int]:
    parcel = await current_saga().call("ship", ship(Address(state["city"])))
    return {"parcel": parcel.number}


async def advance(
    client: SagaClient,
    checkpointer: BaseCheckpointSaver[Any],
    order_id: str,
    given: dict[str, Any] | Command[Any],
    idle_timeout: timedelta = timedelta(days=7),
) -> GraphRun:
    """Start an order with its input, or answer it with `Command(resume=True)` or `Command(resume=False)`."""
    builder: Any = StateGraph(Order).add_sequence([stock, approval, payment, dispatch]).add_edge(START, "stock")
    return await run_graph(
        client,
        builder.compile(checkpointer),
        given,
        RunnableConfig(configurable={"thread_id": order_id}),
        saga_id=order_id,
        idle_timeout=idle_timeout,
        saga_timeout=timedelta(days=30),
        required_steps=["charge", "ship"],
        then=lambda state: [notify(Receipt(state["parcel"]))],
    )

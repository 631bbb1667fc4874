"""An agent order pipeline: a model plans, stages reserve, charge and ship, and a model writes to the customer."""

from google.adk.agents import LlmAgent
from google.adk.models.base_llm import BaseLlm
from google.adk.tools.tool_context import ToolContext
from pydantic import BaseModel

from agent_shop.services import Address, Item, charge, price, reserve, send_email, ship
from amends import SagaClient
from amends.adk import SagaSequence, saga_stage


class Plan(BaseModel):
    item: Item
    address: Address


def cancel_order(reason: str, tool_context: ToolContext) -> None:
    """Cancel the order and undo everything done so far."""
    tool_context.state["saga_abort"] = reason or True


def order_pipeline(model: BaseLlm | str, coordinator: SagaClient | str) -> SagaSequence:
    def writer(name: str, instruction: str) -> LlmAgent:
        return LlmAgent(name=name, model=model, instruction=instruction, output_key="draft")

    planner = LlmAgent(
        name="planner",
        model=model,
        instruction="Work out the item and the address. Cancel the order if either is unclear.",
        tools=[cancel_order],
        output_schema=Plan,
        output_key="plan",
    )
    return SagaSequence(
        name="order",
        coordinator=coordinator,
        sub_agents=[
            planner,
            saga_stage(price, request=lambda state: state["plan"]["item"], output_key="total", read_only=True),
            saga_stage(reserve, request=lambda state: state["plan"]["item"]),
            saga_stage(charge, input_key="total"),
            saga_stage(ship, request=lambda state: state["plan"]["address"], output_key="parcel"),
        ],
        after_commit=[
            writer("confirmer", "Tell the customer that parcel {parcel} is on its way."),
            saga_stage(send_email, input_key="draft"),
        ],
        after_rollback=[
            writer("apologist", "Apologize. The order failed and costs nothing: {saga_reason}"),
            saga_stage(send_email, input_key="draft"),
        ],
    )

"""An agent order pipeline: plan, reserve, charge, ship, and notify last."""

from google.adk.agents import LlmAgent
from google.adk.models.base_llm import BaseLlm
from google.adk.tools.tool_context import ToolContext

from amends import SagaClient
from amends.adk import SagaSequence, saga_tool
from storefront.services import Receipt, charge, notify, price, reserve, ship


def cancel_order(reason: str, tool_context: ToolContext) -> None:
    """Cancel the order and undo everything done so far."""
    tool_context.state["saga_abort"] = reason


def order_pipeline(model: BaseLlm | str, coordinator: SagaClient | str) -> SagaSequence:
    stages = {
        "planner": ("Work out the items and price them.", saga_tool(price, read_only=True)),
        "warehouse": ("Reserve each planned item.", saga_tool(reserve)),
        "cashier": ("Charge the total price.", saga_tool(charge)),
        "dispatcher": ("Ship the order, or cancel it if the city is unclear.", saga_tool(ship, output_key="parcel")),
    }
    return SagaSequence(
        name="order",
        coordinator=coordinator,
        sub_agents=[
            LlmAgent(name=name, model=model, instruction=instruction, tools=[tool, cancel_order])
            for name, (instruction, tool) in stages.items()
        ],
        required_tools=["reserve", "charge", "ship"],
        then=lambda state: [notify(Receipt(**state["parcel"]))],
    )

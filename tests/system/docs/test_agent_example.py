"""Runs the examples of the agents guide with the agent shop's steps and a scripted model."""

import json
import runpy

import pytest
from google.adk.agents import LlmAgent
from google.adk.runners import InMemoryRunner

from agent_shop.database import balances, open_database
from agent_shop.scripted import ScriptedModel
from agent_shop.services import SERVICES, charge, reserve
from amends import ParticipantServer
from amends.adk import SagaSequence, saga_tool
from amends.v1.saga_pb2 import Saga
from tests.support.docs.pages import DOCS, blocks
from tests.support.scenarios.coordinator import in_process_coordinator

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # ADK announces its experimental features.

RESERVE = ("reserve", {"sku": "teapot", "quantity": 2})
CHARGE = ("charge", {"cents": 5_000})
GIVEN = {each.__name__: each for each in (LlmAgent, SagaSequence, saga_tool)} | {"reserve": reserve, "charge": charge}


def load_example(containing, coordinator, folder, given=None):
    """Run the guide's code block that has this text, and return its globals."""
    (code,) = (each for each in blocks(DOCS / "guides" / "agents.md", "python") if containing in each)
    example = folder / "example.py"
    example.write_text(code.replace("localhost:7070", coordinator.address), "utf-8")
    return runpy.run_path(str(example), given)


def agent_shop(coordinator):
    server = ParticipantServer("agent_shop", coordinator=coordinator.address)
    for service in SERVICES:
        server.add(service)
    return server


@pytest.mark.parametrize(("city", "status"), [("Oslo", "committed"), ("Atlantis", "compensated")])
async def test_place_order_returns_the_final_status(city, status, tmp_path):
    plan = json.dumps({"item": {"sku": "teapot", "quantity": 2}, "address": {"city": city}})
    async with in_process_coordinator(tmp_path) as coordinator:
        place_order = load_example("def place_order", coordinator, tmp_path)["place_order"]
        with open_database(tmp_path / "agent_shop.db"):
            async with agent_shop(coordinator):
                assert await place_order(ScriptedModel(texts=[plan]), f"Send two teapots to {city}.") == status


@pytest.mark.parametrize(
    ("calls", "state", "effects"),
    [
        ([RESERVE, CHARGE], Saga.STATE_COMMITTED, {"teapot": 2, "cents": 5_000}),
        ([RESERVE], Saga.STATE_COMPENSATED, {"teapot": 0}),
    ],
    ids=["both tools", "skipped charge"],
)
async def test_tool_example_commits_only_with_both_tools(calls, state, effects, tmp_path):
    async with in_process_coordinator(tmp_path) as coordinator:
        given = GIVEN | {"model": ScriptedModel(calls=calls)}
        order = load_example("saga_tool(", coordinator, tmp_path, given)["order"]
        with open_database(tmp_path / "agent_shop.db"):
            async with agent_shop(coordinator), InMemoryRunner(order) as runner:
                await runner.run_debug("Send two teapots.", quiet=True)
            (saga,) = [saga async for saga in coordinator.client.list()]
            assert saga.state == state
            assert balances(saga.saga_id) == effects

"""Runs the opening example of the agents guide with the agent shop's steps and a scripted model."""

import runpy

import pytest
from google.adk.agents import LlmAgent
from google.adk.runners import InMemoryRunner

from agent_shop.database import balances, open_database
from agent_shop.scripted import ScriptedModel
from agent_shop.services import charge, inventory, payments, reserve
from amends import ParticipantServer
from amends.adk import SagaSequence, saga_tool
from amends.v1.saga_pb2 import Saga
from tests.support.docs.pages import DOCS, blocks
from tests.support.scenarios.coordinator import in_process_coordinator

RESERVE, CHARGE = ("reserve", {"sku": "teapot", "quantity": 2}), ("charge", {"cents": 5_000})
GIVEN = {each.__name__: each for each in (LlmAgent, SagaSequence, saga_tool)} | {"reserve": reserve, "charge": charge}


@pytest.mark.filterwarnings("ignore::UserWarning")  # ADK announces its experimental features.
@pytest.mark.parametrize(
    ("calls", "state", "effects"),
    [
        ([RESERVE, CHARGE], Saga.STATE_COMMITTED, {"teapot": 2, "cents": 5_000}),
        ([RESERVE], Saga.STATE_COMPENSATED, {"teapot": 0}),
    ],
    ids=["both tools", "skipped charge"],
)
async def test_opening_example_commits_only_with_both_tools(calls, state, effects, tmp_path):
    async with in_process_coordinator(tmp_path) as coordinator:
        example = tmp_path / "example.py"
        code = blocks(DOCS / "guides" / "agents.md", "python")[0]
        example.write_text(code.replace("localhost:7070", coordinator.address), "utf-8")
        order = runpy.run_path(str(example), GIVEN | {"model": ScriptedModel(calls=calls)})["order"]
        server = ParticipantServer("agent_shop", coordinator=coordinator.address)
        server.add(inventory)
        server.add(payments)
        with open_database(tmp_path / "agent_shop.db"):
            async with server, InMemoryRunner(order) as runner:
                await runner.run_debug("Send two teapots.", quiet=True)
            (saga,) = [saga async for saga in coordinator.client.list()]
            assert (saga.state, balances(saga.saga_id)) == (state, effects)

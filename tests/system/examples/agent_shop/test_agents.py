"""Rehearses the LangGraph graph and the ADK pipeline, which their demos run only on a real coordinator."""

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from agent_shop.graph import advance
from agent_shop.scripted import place_order
from agent_shop.services import SERVICES
from amends.testing import Rehearsal, run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("database"),
    pytest.mark.parametrize(("city", "status"), [("Oslo", "committed"), ("Atlantis", "compensated")]),
]


def test_the_graph_ends_without_a_warning(city, status):
    async def main():
        saver = InMemorySaver()
        async with Rehearsal({"agent_shop": SERVICES}) as rehearsal:
            await advance(rehearsal.client, saver, "order-1", {"sku": "teapot", "quantity": 2, "city": city})
            approved = await advance(rehearsal.client, saver, "order-1", Command(resume=True))

        assert approved.status == status
        assert not rehearsal.warnings

    run(main)


@pytest.mark.filterwarnings("ignore::UserWarning")  # ADK announces its experimental features.
def test_the_pipeline_ends_without_a_warning(city, status, capsys):
    async def main():
        async with Rehearsal({"agent_shop": SERVICES}) as rehearsal:
            await place_order(rehearsal.client, "order-1", city)

        assert f"saga_status={status}" in capsys.readouterr().out
        assert not rehearsal.warnings

    run(main)

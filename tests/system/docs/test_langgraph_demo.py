"""Runs `make langgraph-demo`, and checks the guide that quotes it."""

import pytest

from agent_shop.database import Entry, open_database, sessions
from tests.support.docs.pages import CHECKOUT, DOCS, blocks
from tools.demos.agent_shop.graph import EXPECTED, audit

GUIDE = DOCS / "guides" / "langgraph.md"


@pytest.mark.exhaustive
@pytest.mark.crash
@pytest.mark.usefixtures("demo_runners")
def test_demo_ends_consistent(terminal):
    assert terminal.run("python -m tools.demos.agent_shop.graph").endswith(blocks(GUIDE, "text")[0])


def test_audit_finds_a_missing_refund_and_a_missing_order(tmp_path):
    states = {order: state for order, (state, _) in EXPECTED.items()}
    with open_database(tmp_path / "agent_shop.db"), sessions() as session:
        for order, (_, amounts) in EXPECTED.items():
            session.add_all([Entry(saga_id=order, account=account, amount=amounts[account]) for account in amounts])
        session.commit()
        assert [audit(each) for each in (states, {**states, "declined": "RUNNING"}, {})] == [0, 1, 4]
        session.add(Entry(saga_id="shipping-failure", account="cents", amount=5_000))
        session.commit()
        assert audit(states) == 1


def test_guide_quotes_the_graph():
    assert blocks(GUIDE, "python")[0] in (CHECKOUT / "participants" / "agent_shop" / "graph.py").read_text("utf-8")

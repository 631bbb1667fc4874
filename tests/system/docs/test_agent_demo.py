"""Runs `make agent-demo`, and checks the guide that quotes the agent shop."""

import pytest

from agent_shop.database import Entry, open_database, sessions
from amends.v1.saga_pb2 import Saga
from tests.support.docs.pages import CHECKOUT, DOCS, blocks
from tools.demos.agent_shop.pipeline import EXPECTED, audit

GUIDE = DOCS / "guides" / "agents.md"


@pytest.mark.exhaustive
@pytest.mark.crash
@pytest.mark.usefixtures("demo_runners")
def test_agent_demo_ends_consistent(terminal):
    assert terminal.run("python -m tools.demos.agent_shop.pipeline").endswith(blocks(GUIDE, "text")[0])


def test_audit_finds_a_double_charge_and_a_missing_run(tmp_path):
    sagas = [Saga(saga_id=order, state=state, labels={"adk.session": order}) for order, (state, _) in EXPECTED.items()]
    with open_database(tmp_path / "agent_shop.db"), sessions() as session:
        for order, (_, balances) in EXPECTED.items():
            session.add_all(Entry(saga_id=order, account=name, amount=amount) for name, amount in balances.items())
        session.commit()
        assert audit(sagas) == 0
        assert audit(sagas[1:]) == 1
        session.add(Entry(saga_id="sigkill", account="cents", amount=5_000))
        session.commit()
        assert audit(sagas) == 1


def test_guide_quotes_the_example():
    code = (CHECKOUT / "participants" / "agent_shop" / "pipeline.py").read_text("utf-8")
    assert any(quoted in code for quoted in blocks(GUIDE, "python"))

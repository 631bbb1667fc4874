"""Runs the guides to client-driven sagas."""

import pytest

from tests.support.docs.pages import DOCS
from tests.support.docs.terminal import Terminal

USE_THE_REST = """
import asyncio
from amends import SagaClient
from approval import decide, request
from test_basket import BASKET
from wrapping import order_wrapping

async def post(key):
    return "7"

async def main():
    async with SagaClient("localhost:7070") as client, client.open() as saga:
        await order_wrapping(saga, post)
        await order_wrapping(saga, None)
        await saga.abort()
        for order, approved in (("yes", True), ("no", False)):
            await request(client, order, "tea")
            await decide(client, order, approved=approved)
            print(type(await client.handle("any", order).wait()).__name__)

asyncio.run(main())
cases = ("client/killed-after-call", "client/restarted-after-call", "action/late-arrival")
print(*[BASKET.run(f"saga/reserve_0/{case}").consistent for case in cases])
"""


@pytest.fixture(scope="module")
def terminal(tmp_path_factory):
    with Terminal(tmp_path_factory.mktemp("guide")) as terminal:
        terminal.store = terminal.follow(DOCS / "guides" / "client-driven.md")["python store.py &"]
        yield terminal


def test_resume_effect_and_matrix_examples(terminal):
    terminal.follow(DOCS / "guides" / "resuming.md")
    terminal.write("rest.py", USE_THE_REST)
    lines = terminal.run("python rest.py").splitlines()
    assert (*lines[:2], lines[-1]) == ("Committed", "Compensated", "True True True")
    for mail in ("paid 1000", "Sorry, your order failed.", "Please cancel wrapping job 7."):
        terminal.store.wait_for(mail)

"""Runs the guide to clients on the tutorial's theatre, with a separate coordinator and Gunicorn."""

import json
from contextlib import suppress

import httpx

from tests.support.docs.pages import DOCS, blocks
from tests.support.docs.terminal import TIMEOUT_S

GUIDE = DOCS / "guides" / "clients.md"

USE_THE_SNIPPETS = """
import asyncio

from amends import SagaClient
from theatre.BoxOfficeSaleInput_pb2 import BoxOfficeSaleInput

async def main():
    async with SagaClient("localhost:7070") as client:
        order = BoxOfficeSaleInput(seats=["C1"])
        result = await client.run("sale", order, saga_id="order-8", output=str)
        print(type(result).__name__)

        async for saga in client.list(states=["committed"], labels={"order": "order-9"}):
            print(saga.saga_id)
        print(await client.handle("sale", "order-8").step_response("hold", response=int))

asyncio.run(main())
"""


def prices(terminal):
    orders = json.loads((terminal.folder / "api.json").read_text("utf-8"))
    return [order["price"] for order in orders.values()]


def order_through_gunicorn(terminal):
    terminal.environment["HOME"] = terminal.environment["XDG_RUNTIME_DIR"] = str(terminal.folder)
    server = terminal.start(blocks(GUIDE, "sh")[0].strip())
    terminal.callback(server.process.wait, TIMEOUT_S)
    terminal.callback(server.process.terminate)  # SIGKILL would leave the workers behind.

    with httpx.Client(base_url=f"http://{terminal.address(7300)}", timeout=TIMEOUT_S, trust_env=False) as http:

        def is_up():
            with suppress(httpx.TransportError):
                return http.get("/")

        server.wait_until(is_up, "the server to answer")
        return [http.put(f"/orders/{order_id}/seats/D1") for order_id in (1, 1, 2)]


def test_each_client_is_charged_once(terminal):
    """S9: a repeated request gets the same response, and so does a repeated try."""
    terminal.copy(DOCS / "tutorial" / "steps.md", DOCS / "tutorial" / "saga-functions.md")
    jobs = terminal.follow(GUIDE)
    assert terminal.run("python try_again.py") == jobs["python try_again.py"].output

    first, repeated, second_buyer = order_through_gunicorn(terminal)
    assert first.status_code == 200
    assert repeated.json() == first.json()
    assert second_buyer.status_code == 409

    terminal.run("amends export sales.py --out protos")
    terminal.run("amends generate -I protos protos/theatre/BoxOfficeSaleInput.proto")
    terminal.write("snippets.py", USE_THE_SNIPPETS)
    assert terminal.run("python snippets.py").splitlines() == ["Committed", "order-9-try-2", "40"]

    assert prices(terminal) == [80, 40, 40]

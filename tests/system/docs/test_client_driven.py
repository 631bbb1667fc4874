"""Runs the client-driven guide, and the web guide under real servers."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest

from tests.support.docs.pages import DOCS, blocks
from tests.support.docs.terminal import TIMEOUT_S, Terminal

WEB = DOCS / "guides" / "web-frameworks.md"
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
        terminal.environment["HOME"] = terminal.environment["XDG_RUNTIME_DIR"] = str(terminal.folder)  # for gunicorn
        terminal.store = terminal.follow(DOCS / "guides" / "client-driven.md")["python store.py &"]
        terminal.copy(WEB)
        yield terminal


def test_effect_and_matrix_examples(terminal):
    terminal.write("rest.py", USE_THE_REST)
    lines = terminal.run("python rest.py").splitlines()
    assert (*lines[:2], lines[-1]) == ("Committed", "Compensated", "True True False")
    for mail in ("paid 1000", "Sorry, your order failed.", "Please cancel wrapping job 7."):
        terminal.store.wait_for(mail)


@pytest.mark.parametrize("index", range(3), ids=["fastapi", "flask", "django"])
def test_web_server(terminal, index, request):
    """S9: concurrent orders succeed, and a repeated request gets the same response."""
    if "django" in blocks(WEB, "sh")[index]:
        terminal.environment["DATABASE_URL"] = request.getfixturevalue("postgres_database")
    server = terminal.start(blocks(WEB, "sh")[index].strip())
    terminal.callback(server.process.wait, TIMEOUT_S)
    terminal.callback(server.process.terminate)  # SIGKILL would leave the workers behind
    http = httpx.Client(base_url=f"http://{terminal.address(7300)}", timeout=TIMEOUT_S, trust_env=False)

    def is_up():
        with suppress(httpx.TransportError):
            return http.get("/")

    with http, ThreadPoolExecutor(6) as pool:
        server.wait_until(is_up, "the server to answer")
        for _ in range(2):
            responses = pool.map(http.put, (f"/orders/1{index}{n}/tea" for n in range(6)))
            assert [response.json() for response in responses] == [{"receipt": "paid 500"}] * 6
            assert http.put(f"/orders/2{index}/unicorn").status_code == 409
    server.process.terminate()
    server.process.wait(TIMEOUT_S)
    assert "Traceback" not in server.output

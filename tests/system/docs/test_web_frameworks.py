"""Runs the web guide under real servers."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest

from tests.support.docs.pages import DOCS, blocks
from tests.support.docs.terminal import TIMEOUT_S

GUIDES = DOCS / "guides"
WEB = GUIDES / "web-frameworks.md"


@pytest.mark.parametrize("index", range(3), ids=["fastapi", "flask", "django"])
def test_web_server(terminal, index, request):
    """S9: concurrent orders succeed, and a repeated request gets the same response."""
    terminal.copy(GUIDES / "function-steps.md", WEB)
    terminal.environment["HOME"] = terminal.environment["XDG_RUNTIME_DIR"] = str(terminal.folder)  # for gunicorn
    terminal.run("python shop.py")
    if "flask" in blocks(WEB, "sh")[index]:
        terminal.serve("amends dev")
        terminal.serve("python serve.py")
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
            assert [response.json() for response in responses] == [{"cents": 500}] * 6
            assert http.put(f"/orders/2{index}/unicorn").status_code == 409
    server.process.terminate()
    server.process.wait(TIMEOUT_S)
    assert "Traceback" not in server.output

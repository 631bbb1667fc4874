"""Runs the web guide under real servers."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest

from amends import SyncSagaClient, embedded_address
from amends.v1.saga_pb2 import Saga
from tests.support.docs.pages import DOCS, apply_diff, blocks
from tests.support.docs.terminal import TIMEOUT_S

GUIDES = DOCS / "guides"
WEB = GUIDES / "web-frameworks.md"
COSTLY_ITEMS = """\
         connection.execute(text("CREATE TABLE stock AS SELECT 'tea' AS sku, 40 AS free, 500 AS cents"))
+        connection.execute(text("INSERT INTO stock VALUES ('gold', 1, 99999), ('glass', 1, 99999)"))
"""
FAILING_RELEASE = """\
 def release(session: Session, sku: str) -> None:
+    if sku == "glass":
+        raise Rejected("it broke")
"""


def give_up_after_one_refusal(file):
    """Change the file's step `reserve`, whose compensation would be retried for minutes."""
    code = file.read_text("utf-8")
    code, count = re.subn(r"(call\(reserve\(.*\))\)", r"\1, compensation_retry=Retry(maximum_refusal_count=1))", code)
    assert count == 1
    file.write_text(f"from amends import Retry\n{code}", "utf-8")


@pytest.mark.parametrize("index", range(2), ids=["fastapi", "flask"])
def test_web_server(terminal, index):
    """S9: concurrent orders succeed, and a repeated request gets the same response.

    A rollback is a 409 and a failed one a 500. The saga's id names the customer.
    """
    terminal.copy(GUIDES / "function-steps.md", WEB)
    terminal.environment["HOME"] = terminal.environment["XDG_RUNTIME_DIR"] = str(terminal.folder)  # for gunicorn
    apply_diff(terminal.folder / "shop.py", COSTLY_ITEMS)
    apply_diff(terminal.folder / "shop.py", FAILING_RELEASE)
    give_up_after_one_refusal(terminal.folder / "shop.py")
    terminal.run("python shop.py")

    coordinator = embedded_address(f"sqlite:///{terminal.folder}/sagas.db")
    if "flask" in blocks(WEB, "sh")[index]:
        terminal.serve("amends dev")
        terminal.serve("python serve.py")
        coordinator = terminal.address(7070)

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
            assert http.put(f"/orders/3{index}/gold").status_code == 409
            assert http.put(f"/orders/4{index}/glass").status_code == 500

    with SyncSagaClient(coordinator) as client:
        assert client.get(f"ann-order-4{index}").state == Saga.STATE_COMPENSATION_FAILED

    server.process.terminate()
    server.process.wait(TIMEOUT_S)
    assert "Traceback" not in server.output

"""The application's process, its database and its provider."""

import json
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, chdir, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import httpx
from sqlalchemy import NullPool, create_engine, make_url, text

from billing import settings
from billing.fake_provider import FakeProvider
from tools.demos.errors import DemoFailedError
from tools.demos.processes import Child, start_child, stop_children
from wallet.fake_provider import Server

TIMEOUT_S = 600.0
SHORT_LEASE = {"AMENDS_LEASE_TTL_S": "4", "AMENDS_HEARTBEAT_INTERVAL_S": "1"}
"""With it, the new process takes over soon after a kill."""


class Deployment(ExitStack):
    """Leaving the block stops the application and deletes its data."""

    node: Child

    def __init__(self) -> None:
        super().__init__()
        self.provider = FakeProvider()
        self.stopping = threading.Event()
        self.stalled: set[str] = set()
        """The provider decides the charges of these subscriptions, but holds its answers back."""
        self._start_s = time.time()
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("AMENDS_")}
        self._environment["PYTHONPATH"] = os.pathsep.join(sys.path)  # The node runs outside the checkout.
        self._http = httpx.Client(headers={"Webhook-Secret": settings.WEBHOOK_SECRET}, timeout=60, trust_env=False)
        self._request_slots = threading.Semaphore(8)
        self._url = ""
        self._fatal_path = ""

    def start(self) -> None:
        self.enter_context(self._http)
        folder = self.enter_context(TemporaryDirectory(prefix="amends-billing-"))
        self.enter_context(chdir(folder))
        if settings.POSTGRES_URL:
            self._environment["BILLING_POSTGRES_URL"] = self.enter_context(_temporary_database())
            self._environment |= SHORT_LEASE
        self._environment["BILLING_PROVIDER_URL"] = self.enter_context(Server(self._answer)).url
        self._start_node()

    def request(self, method: str, path: str, body: object = None) -> httpx.Response:
        """Repeat a request until the application answers it."""
        while True:
            with self._request_slots, suppress(httpx.TransportError):
                if url := self._url:
                    response = self._http.request(method, url + path, json=body)
                    if not response.is_server_error:
                        return response
            self._pause(f"an answer to {method} {path}")

    def kill_during(self, path: str) -> None:
        """Kill the application after the provider's next work at `path`, before the answer. Then restart it."""
        self._fatal_path = path
        self.wait_until(lambda: self.node.process.poll() is not None, f"a request to {path}")
        if self._url:  # The provider did not kill it.
            self.node.check()
        self._fatal_path = ""
        self._start_node()

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        while not condition():
            self._pause(what)

    def supervise_until(self, condition: Callable[[], object], what: str) -> None:
        """Wait, but fail at once if the application exits."""
        while not condition():
            self.node.check()
            self._pause(what)

    def _pause(self, what: str) -> None:
        if self.stopping.wait(0.2) or time.time() > self._start_s + TIMEOUT_S:
            raise DemoFailedError(f"gave up waiting for {what}")

    def _start_node(self) -> None:
        command = ["tools.demos.billing.node", str(self._start_s)]
        self.node = start_child("billing", command, log=Path("billing.log"), environment=self._environment)
        self.callback(stop_children, [self.node])
        self.supervise_until(lambda: "Uvicorn running on" in self.node.output(), "the application to start")
        self._url = re.findall(r"Uvicorn running on (\S+)", self.node.output())[0]

    def _answer(self, request: httpx.Request) -> httpx.Response:
        if request.method == "GET":
            return self.provider.answer(request)
        if not request.content:  # The kill came between the headers and the body.
            return httpx.Response(400)

        node = self.node
        response = self.provider.answer(request)
        if request.url.path == self._fatal_path:
            self._url = ""
            node.kill()
        elif request.url.path == "/charges":
            subscription_id = json.loads(request.content)["subscription_id"]
            with suppress(DemoFailedError):
                self.wait_until(lambda: subscription_id not in self.stalled, "the customer")
        return response


@contextmanager
def _temporary_database() -> Generator[str]:
    """Create a database on the configured server, so that the run touches no other data."""
    name = f"billing_demo_{uuid4().hex}"
    engine = create_engine(settings.DATABASE_URL, poolclass=NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.execute(text(f"CREATE DATABASE {name}"))
        try:
            yield make_url(settings.POSTGRES_URL).set(database=name).render_as_string(hide_password=False)
        finally:
            connection.execute(text(f"DROP DATABASE {name}"))

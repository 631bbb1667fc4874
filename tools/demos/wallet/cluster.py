"""One run's wallet processes, their database and their provider."""

import asyncio
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import httpx
from sqlalchemy import URL, NullPool, create_engine, make_url, select, text

from tools.demos.errors import DemoFailedError
from tools.demos.processes import Child, start_child, stop_children
from wallet import accounts, settings
from wallet.accounts import Account, Entry
from wallet.fake_provider import FakeProvider, Order, Server

TIMEOUT_S = 120.0
PROVIDER_DELAY_S = 0.02
SHORT_LEASE = {"AMENDS_LEASE_TTL_S": "4", "AMENDS_HEARTBEAT_INTERVAL_S": "1"}
"""With it, the other node takes over soon after the kill."""


class Cluster(ExitStack):
    """One node on SQLite, or two on PostgreSQL. Leaving the block stops them and deletes their data."""

    def __init__(self, *, with_locks: bool) -> None:
        super().__init__()
        self.provider = FakeProvider()
        self.node_names = ["node-1", "node-2"] if settings.POSTGRES_URL else ["node-1"]
        self._command = ["tools.demos.wallet.node"] if with_locks else ["tools.demos.wallet.node", "--without-locks"]
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("AMENDS_")}
        self._environment["PYTHONPATH"] = os.pathsep.join(sys.path)  # The nodes run outside the checkout.
        self._database_url = settings.DATABASE_URL
        self._nodes: dict[str, Child] = {}
        self._urls: dict[str, str] = {}
        self._provider_answers = threading.Event()
        self._stalled_nodes: list[str] = []

    def start(self) -> None:
        folder = self.enter_context(TemporaryDirectory(prefix="amends-wallet-"))
        self.enter_context(chdir(folder))
        if settings.POSTGRES_URL:
            url = self.enter_context(_temporary_database())
            self._database_url = url.render_as_string(hide_password=False)
            self._environment["WALLET_POSTGRES_URL"] = self._database_url.replace("+psycopg://", "://")
            self._environment |= SHORT_LEASE
        self.read()  # This creates the tables, which two nodes must not do at once.
        self.resume_provider()
        self._environment["WALLET_PROVIDER_URL"] = self.enter_context(Server(self._answer)).url
        self.callback(lambda: stop_children(self._nodes.values()))
        self.callback(self.resume_provider)
        for name in self.node_names:
            self._start_node(name)

    def url(self, number: int) -> str:
        """Return the URL for a request. The nodes take turns, and this waits until the node listens."""
        name = self.node_names[number % len(self.node_names)]
        if name not in self._urls:
            node = self._nodes[name]
            self._wait_until(lambda: "Uvicorn running on" in node.output(), f"{name} to start")
            self._urls[name] = re.findall(r"Uvicorn running on (\S+)", node.output())[0]
        return self._urls[name]

    def stall_provider(self) -> None:
        """Leave the provider's requests unanswered until `resume_provider`."""
        self._stalled_nodes.clear()
        self._provider_answers.clear()

    def resume_provider(self) -> None:
        self._provider_answers.set()

    def wait_for_stalled_node(self) -> str:
        """Return a node that is in the middle of a saga, whose fee the provider has decided but not answered."""
        self._wait_until(lambda: bool(self._stalled_nodes), "a request to the provider")
        return self._stalled_nodes[0]

    def settle_payouts(self, count: int) -> list[Order]:
        """Wait until the provider has this many payouts, and let the bank decide them."""
        self._wait_until(lambda: len(self.provider.payouts) >= count, "the payouts")
        return self.provider.settle()

    def kill_and_restart(self, name: str) -> None:
        self._nodes[name].kill()
        self._urls.pop(name)
        self._start_node(name)

    def read(self) -> tuple[dict[str, int], list[Entry]]:
        """Return the balances, and the entries in the order of their writes."""
        return asyncio.run(_read(self._database_url))

    def log_tails(self) -> str:
        return "\n".join(f"{node.name}:\n{node.log_tail()}" for node in self._nodes.values())

    def _start_node(self, name: str) -> None:
        environment = self._environment | {"WALLET_PROVIDER_KEY": name}
        self._nodes[name] = start_child(name, self._command, log=Path(f"{name}.log"), environment=environment)

    def _answer(self, request: httpx.Request) -> httpx.Response:
        response = self.provider.answer(request)
        time.sleep(PROVIDER_DELAY_S)
        if not self._provider_answers.is_set():
            self._stalled_nodes.append(request.headers["Api-Key"])
            self._provider_answers.wait()
        return response

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            for node in self._nodes.values():
                node.check()
            if time.monotonic() > deadline_s:
                raise DemoFailedError(f"timed out waiting for {what}\n{self.log_tails()}")
            time.sleep(0.05)


async def _read(database_url: str) -> tuple[dict[str, int], list[Entry]]:
    async with accounts.connect(database_url), accounts.sessions() as session:
        balances = {account.name: account.cents for account in await session.scalars(select(Account))}
        entries = await session.scalars(select(Entry).order_by(Entry.id))
        return balances, list(entries)


@contextmanager
def _temporary_database() -> Generator[URL]:
    """Create a database on the configured server, so that the run touches no other data."""
    name = f"wallet_demo_{uuid4().hex}"
    engine = create_engine(settings.DATABASE_URL, poolclass=NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.execute(text(f"CREATE DATABASE {name}"))
        try:
            yield make_url(settings.DATABASE_URL).set(database=name)
        finally:
            connection.execute(text(f"DROP DATABASE {name}"))

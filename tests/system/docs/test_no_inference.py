"""The examples declare their barriers, and the `no_inference` fixture notices what it forbids."""

import re
import signal

import pytest

from tests.support.docs.pages import CHECKOUT, DOCS, README

PROGRAM = """
import asyncio, concurrent.futures, contextlib, os, signal, threading
from amends._inference.code_analysis import may_use
from amends._inference.database_writes import DatabaseWrites

for call in (may_use, DatabaseWrites, lambda: object.__new__(DatabaseWrites).committed):
    with contextlib.suppress(AssertionError):
        call()
threading.Thread.start = concurrent.futures.ThreadPoolExecutor.submit = asyncio.to_thread = print
"""

UNDECLARED_HTTP_STEP = """
import asyncio, dataclasses, sqlalchemy.orm, amends, amends.http

@dataclasses.dataclass
class Order:
    number: int

shop = amends.Service("undeclared.Shop", barrier=False)

@shop.step
async def book(order: Order) -> None: ...

saga = amends.Saga("order", input=Order)
saga.pivot("book", book(saga.input))

async def main():
    async with amends.embedded("sqlite:///sagas.db", services=[shop]) as client:
        await client.run(saga, Order(1))

asyncio.run(main())
"""
HTTP_IMPORT = re.compile(r"amends\.http|from amends import .*\bhttp\b")


@pytest.mark.parametrize(("end", "status"), [("", 0), ("os.kill(os.getpid(), signal.SIGKILL)", -signal.SIGKILL)])
def test_caught_calls_and_patches_are_reported(terminal, no_inference, end, status):
    terminal.write("program.py", PROGRAM + end)
    terminal.run("python program.py", status=status)
    assert set(no_inference.problems()) >= {
        "called amends._inference.code_analysis.may_use",
        "called amends._inference.database_writes.DatabaseWrites.__init__",
        "called amends._inference.database_writes.DatabaseWrites.committed",
        "patched asyncio.to_thread",
        "patched concurrent.futures.thread.ThreadPoolExecutor.submit",
        "patched threading.Thread.start",
    }

    with pytest.raises(AssertionError, match="may_use"):
        no_inference.check()
    no_inference.clear()


def test_undeclared_http_step_patches_threads_in_any_terminal(terminal):
    """The check that ends each test of the manual would notice the form that the manual does not teach."""
    terminal.write("program.py", UNDECLARED_HTTP_STEP)
    terminal.run("python program.py")
    assert "patched threading.Thread.start" in terminal.inference.problems()
    terminal.inference.clear()


def test_only_the_examples_that_are_run_without_inference_send_http():
    """Threads are wrapped only in a process that imports `amends.http`. Each example's own test checks that."""
    examples = CHECKOUT / "participants"
    senders = (path for path in examples.glob("**/*.py") if HTTP_IMPORT.search(path.read_text("utf-8")))
    assert {path.relative_to(examples).parts[0] for path in senders} == {"billing", "wallet"}


def test_a_program_that_was_not_checked_fails(no_inference):
    with pytest.raises(AssertionError, match="is not among"):
        no_inference.check("program.py")


def test_every_example_service_declares_its_barrier():
    """Inference runs only on demand, so an undeclared service can pass a run without it."""
    paths = [
        README,
        *DOCS.glob("tutorial/*.md"),
        *CHECKOUT.glob("participants/**/*.py"),
        *CHECKOUT.glob("tools/demos/**/*.py"),
    ]
    services = [each for path in paths for each in re.findall(r'\bService\(\s*f?".*', path.read_text("utf-8"))]
    assert services

    without_steps = [f'Service("{name}")' for name in ("billing.Sagas", "shop.Sales", "wallet.Sagas")]
    assert sorted(each for each in services if "barrier=" not in each) == without_steps

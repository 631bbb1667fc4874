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


def test_a_program_that_was_not_checked_fails(no_inference):
    with pytest.raises(AssertionError, match="is not among"):
        no_inference.check("program.py")


def test_every_example_service_declares_its_barrier():
    """Inference runs only on demand, so an undeclared service can pass a run without it."""
    paths = [README, *DOCS.glob("tutorial/*.md"), *CHECKOUT.glob("participants/**/*.py")]
    services = [each for path in paths for each in re.findall(r'\bService\(\s*f?".*', path.read_text("utf-8"))]
    assert services
    assert [each for each in services if "barrier=" not in each] == []

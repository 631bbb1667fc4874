"""Runs the guide to repairing sagas, and `make repair-demo`."""

import re
from functools import partial

import pytest

from amends import SyncSagaClient
from tests.support.docs.pages import DOCS, blocks, matches
from tests.support.docs.terminal import TIMEOUT_S
from tests.support.waiting import eventually_blocking

GUIDE = DOCS / "guides" / "dead-letters.md"
INSTANT = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ")

PAGER = """
import asyncio

from amends import DeadLetterNotice
from amends.testing import Rehearsal, run
from shop import order, shop

{snippet}

async def main():
    async with Rehearsal({{"shop": [shop]}}) as rehearsal:
        await rehearsal.client.start(order(500, "Brodway"), saga_id="order-1")
        await asyncio.sleep(5 * 3600)

if __name__ == "__main__":
    run(main)
"""


def matches_at_any_time(shown, printed):
    return matches(INSTANT.sub("INSTANT", shown), INSTANT.sub("INSTANT", printed))


def start_once_sagas_rest(terminal, start, command):
    """A reader types slowly, so each command finds every saga ended or waiting for an operator."""

    def all_rest():
        with SyncSagaClient(terminal.address(7070)) as client:
            return all(saga.attention_required or saga.HasField("end_time") for saga in client.list())

    if command.startswith(("amends saga", "amends deadletter")):
        eventually_blocking(all_rest, what="the sagas to rest", bound_s=TIMEOUT_S)
    return start(command)


def test_guide(terminal, monkeypatch):
    """The correction keeps the first payment, the retry refunds the second, and the resolution refunds nothing."""
    monkeypatch.setattr("tests.support.docs.terminal.matches", matches_at_any_time)
    monkeypatch.setattr(terminal, "start", partial(start_once_sagas_rest, terminal, terminal.start))

    jobs = terminal.follow(GUIDE)

    jobs["amends dev &"].wait_for("order-3  COMPENSATED")
    effects = jobs["python shop.py &"].output
    assert re.findall(r"charged (\d+)", effects) == ["500", "700", "900"]
    assert re.findall(r"refunded (\d+)", effects) == ["700"]
    assert effects.count("labelled Broadway") == 1


@pytest.mark.usefixtures("demo_runners")
def test_demo_commits_with_its_first_payment(terminal):
    output = terminal.run("python -m tools.demos.repair")

    assert "calls that a retry has replaced" in output
    assert output.endswith("repair_demo: ok\n")


def test_handler_is_called_for_a_stopped_saga_and_for_its_refused_refund(terminal):
    (snippet,) = (code for code in blocks(GUIDE, "python") if "on_dead_letter" in code)
    terminal.copy(GUIDE)
    terminal.write("pager.py", PAGER.format(snippet=snippet))

    pages = re.findall(r"page: (.*)", terminal.run("python pager.py"))

    assert pages == ["order-1/ship/action/1 ADDRESS", "order-1/charge/compensation/2 LOCKED"]
    assert "shop.Orders/Page" in terminal.run("amends check pager.py")

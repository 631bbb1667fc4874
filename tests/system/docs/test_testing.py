"""Runs the guides on testing and on overlapping sagas."""

import re
from textwrap import indent

import pytest

from tests.support.docs.pages import DOCS, apply_diff, blocks, commands, matches, named_files

GUIDE = DOCS / "guides" / "testing.md"
OVERLAP = DOCS / "guides" / "overlapping-sagas.md"

TEST_SNIPPETS = """
import asyncio
from unittest.mock import patch

from outage import Outage
from tickets import confirmed, reserve, sale
from world import Theatre, opened

from amends import Committed, Rejected
from amends.testing import Rehearsal, run

async def main():
    async with opened(Theatre()) as theatre, Rehearsal(theatre.participants()) as rehearsal:
{snippet}
    return end

def test_a_full_hall_ends_the_sale():
    assert run(main).reason == "SOLD_OUT"

def test_a_sale_outlasts_an_outage():
    async def main():
        outage = Outage()
        async with opened(Theatre()) as theatre, Rehearsal(theatre.participants(), fault=outage) as rehearsal:
            handle = await rehearsal.client.start(sale(seats=2))
            await asyncio.sleep(120)
            assert theatre.sold() == 0

            outage.is_over = True
            await handle.signal(confirmed)

            assert isinstance(await handle.wait(), Committed)
            assert theatre.sold() == 2

    run(main)
"""


@pytest.mark.timeout(300)
def test_examples_pass(terminal):
    terminal.follow(GUIDE)
    case = "sale/too-many/reserve/action/request-lost"
    assert "consistent=1" in terminal.run(f"python -m amends.testing test_faults:SALE --case {case}")


def test_the_rehearsals_pass(terminal):
    terminal.copy(GUIDE)
    (snippet,) = (code for code in blocks(GUIDE, "python") if "patch.object" in code)
    terminal.write("test_snippets.py", TEST_SNIPPETS.format(snippet=indent(snippet, " " * 8)))

    assert "3 passed" in terminal.run("python -m pytest test_sale.py test_snippets.py")


def test_the_webhook_example_passes(terminal):
    terminal.copy(GUIDE)
    faults = ("early", "late", "repeated", "request-lost", "reply-lost", "after-timeout", "during-next-call")
    cases = " ".join(f"--case sale/confirmed-1/signal/signal-{fault}" for fault in faults)
    output = terminal.run(f"python -m amends.testing test_webhook:SALE {cases}")
    assert "consistent=7" in output
    assert "warning" not in output


def test_the_world_notices_a_compensation_that_frees_one_seat(terminal):
    terminal.copy(GUIDE)
    correct = named_files(GUIDE)["tickets.py"]
    terminal.write("tickets.py", correct.replace("sold - :seats", "sold - 1"))

    command = "python -m amends.testing test_faults:SALE --case sale/reserve/action/abort-during"
    assert "World.check: AssertionError: sold: 1" in terminal.run(command, status=1)


def test_overlapping_transfers_overdraw_an_account(terminal):
    terminal.copy(OVERLAP)
    ((command, shown),) = commands(OVERLAP)
    assert matches(shown, terminal.run(command, status=1))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("cure", [slice(0, 1), slice(1, None)], ids=["lock", "pending-state"])
@pytest.mark.sampled(1)
def test_each_cure_alone_prevents_the_overdraft(terminal, cure):
    terminal.copy(OVERLAP)
    for diff in blocks(OVERLAP, "diff")[cure]:
        apply_diff(terminal.folder / "money.py", diff)
    ((command, _),) = commands(OVERLAP)
    assert re.search(r"cases=([1-9]\d*) consistent=\1\b", terminal.run(command))
    terminal.run("amends check --strict money.py")

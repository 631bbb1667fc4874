"""Runs the guides on testing and on overlapping sagas."""

import re
from textwrap import indent

import pytest

from tests.support.docs.pages import DOCS, apply_diff, blocks, commands, matches, named_files

GUIDE = DOCS / "guides" / "testing.md"
OVERLAP = DOCS / "guides" / "overlapping-sagas.md"

TEST_SOLD_OUT = """
from unittest.mock import patch

from tickets import reserve, sale
from world import Theatre, opened

from amends import Rejected
from amends.testing import Rehearsal, run

async def main():
    async with opened(Theatre()) as theatre, Rehearsal(theatre.participants()) as rehearsal:
{snippet}
    return end

def test_a_full_hall_ends_the_sale():
    assert run(main).reason == "SOLD_OUT"
"""


@pytest.mark.timeout(300)
def test_examples_pass(terminal):
    terminal.follow(GUIDE)
    case = "sale/too-many/reserve/action/request-lost"
    assert "consistent=1" in terminal.run(f"python -m amends.testing test_faults:SALE --case {case}")


def test_the_crash_outage_and_mock_examples_pass(terminal):
    terminal.copy(GUIDE)
    (snippet,) = (code for code in blocks(GUIDE, "python") if "patch.object" in code)
    terminal.write("test_sold_out.py", TEST_SOLD_OUT.format(snippet=indent(snippet, " " * 8)))

    assert "3 passed" in terminal.run("python -m pytest test_interruptions.py test_outage.py test_sold_out.py")


def test_the_webhook_example_passes(terminal):
    terminal.copy(GUIDE)
    faults = ("early", "late", "repeated", "request-lost", "reply-lost", "after-timeout", "during-next-call")
    cases = " ".join(f"--case sale/confirmed-1/signal/signal-{fault}" for fault in faults)
    output = terminal.run(f"python -m amends.testing test_webhook:SALE {cases}")
    assert "consistent=7" in output
    assert "warning" not in output


def test_freeing_one_seat_gives_the_report_that_the_page_shows(terminal):
    terminal.copy(GUIDE)
    correct = named_files(GUIDE)["tickets.py"]
    (report,) = blocks(GUIDE, "text")
    terminal.write("tickets.py", correct.replace("sold - :seats", "sold - 1"))
    assert matches(f"{report}…\n", terminal.run(report.partition("  replay  ")[2].strip(), status=1))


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

"""Runs the guides on testing and on races."""

import re

import pytest

from tests.support.docs.pages import DOCS, blocks, commands, matches, named_files

GUIDE, RACES = DOCS / "guides" / "testing.md", DOCS / "guides" / "races.md"


@pytest.mark.timeout(300)
def test_examples_pass(terminal):
    terminal.follow(GUIDE)
    case = "sale/too-many/reserve/action/request-lost"
    assert "consistent=1" in terminal.run(f"python -m amends.testing test_faults:SALE --case {case}")


@pytest.mark.timeout(300)
def test_concurrent_sales_pass(terminal):
    terminal.copy(GUIDE, RACES)
    assert re.search(r"cases=([1-9]\d*) consistent=\1\b", terminal.run(commands(RACES)[0][0]))


def test_freeing_one_seat_gives_the_report_that_the_page_shows(terminal):
    terminal.copy(GUIDE)
    correct, (report,) = named_files(GUIDE)["tickets.py"], blocks(GUIDE, "text")
    terminal.write("tickets.py", correct.replace("sold - :seats", "sold - 1"))
    assert matches(f"{report}…\n", terminal.run(report.partition("  replay  ")[2].strip(), status=1))

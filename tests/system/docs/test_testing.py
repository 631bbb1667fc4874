"""Runs the testing guide."""

import pytest

from tests.support.docs.pages import DOCS, blocks, named_files

GUIDE = DOCS / "guides" / "testing.md"


@pytest.mark.timeout(300)
def test_examples_pass(terminal):
    terminal.follow(GUIDE)
    case = "sale/too-many/reserve/action/request-lost"
    assert "consistent=1" in terminal.run(f"python -m amends.testing scenarios:SALES --case {case}")


def test_ignoring_the_key_gives_the_report_that_the_page_shows(terminal):
    terminal.copy(GUIDE)
    correct, (report,) = named_files(GUIDE)["tickets.py"], blocks(GUIDE, "text")
    terminal.write("tickets.py", correct.replace("setdefault(current_step().key,", "setdefault(len(holds),"))
    assert terminal.run(report.partition("  replay  ")[2].strip(), status=1).startswith(report)

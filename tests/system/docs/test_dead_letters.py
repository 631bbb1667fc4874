"""Runs the guide to repairing sagas."""

import re

from tests.support.docs.pages import DOCS, matches

INSTANT = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ")


def matches_at_any_time(shown, printed):
    return matches(INSTANT.sub("INSTANT", shown), INSTANT.sub("INSTANT", printed))


def test_guide(terminal, monkeypatch):
    """The retry refunds the first order, and the resolution does not refund the second."""
    monkeypatch.setattr("tests.support.docs.terminal.matches", matches_at_any_time)
    jobs = terminal.follow(DOCS / "guides" / "dead-letters.md")
    jobs["amends dev &"].wait_for("order-2  COMPENSATED")
    assert re.findall(r"refunded \d+", jobs["python shop.py &"].output) == ["refunded 500"]
    assert "alerts.Pager/Page" in terminal.run("amends check pager.py")

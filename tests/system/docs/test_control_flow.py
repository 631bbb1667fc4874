"""Runs the control flow guide on SQLite, and resumes a waiting fan-out saga after a kill."""

import re

import pytest

from tests.support.docs.pages import DOCS

# The guide only mentions sleeps, `wait_for_first` and `on_timeout`, so this saga uses them with the guide's steps.
OFFER = """
from dataclasses import dataclass
from datetime import timedelta
from amends import Saga, is_set, not_none
from party import book

@dataclass
class Booking:
    what: str

@dataclass
class Reply:
    accepted: Booking | None = None
    declined: str | None = None

offer = Saga("offer", input=Booking, timeout=timedelta(days=2))
offer.sleep("cool_off", timedelta(seconds=1))
reply = offer.wait_for_first("reply", Reply, timeout=timedelta(days=1), on_timeout="continue")
offer.step("chosen", book(not_none(reply.response.accepted).what), when=is_set(reply.response.accepted))
offer.step("fallback", book(offer.input.what), when=reply.timed_out)
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_guide_and_a_rejection_after_a_kill(terminal):
    """S3, S4, S11: the guide runs as written, and a rejecting signal after a kill rolls its saga back."""
    jobs = terminal.follow(DOCS / "guides" / "control-flow.md")
    shown = terminal.run("amends saga get p1")
    for line in ("failed best-effort steps: invite", r"room\.1 +action +SUCCEEDED", "band +action +SKIPPED", "is full"):
        assert re.search(line, shown), shown
    assert "waits for the signal party.Decision; after 2 days" in terminal.run("amends check party.py")

    terminal.write("offer.py", OFFER)
    terminal.run("amends definition apply offer.py:offer")
    terminal.run("""amends saga start offer --id o1 --input '{"what": "hall"}'""")
    terminal.run("""amends saga signal o1 reply --payload '{"accepted": {"what": "terrace"}}'""")
    terminal.run("amends saga get o1 --follow")
    shown = terminal.run("amends saga get o1")
    for line in (
        r"cool_off +sleep +SUCCEEDED +\(a sleep of 1",
        "chosen +action +SUCCEEDED",
        "fallback +action +SKIPPED",
    ):
        assert re.search(line, shown), shown
    jobs["amends dev --keep &"].wait_for("slept")
    terminal.run("amends export offer.py --out exported")
    assert "sleeps for 1 s" in terminal.run("amends check --strict offer.py")

    terminal.run("""amends saga start party --id p2 --input '{"rooms": ["hall", "bar"]}'""")
    jobs["amends dev --keep &"].wait_for("p2  approval")
    jobs["amends dev --keep &"].kill()
    coordinator = terminal.serve("amends dev --keep")
    assert "waits for a signal until" in terminal.run("amends saga get p2")
    terminal.run("""amends saga signal p2 approval --payload '{"approved": false}'""")
    coordinator.wait_for("p2  COMPENSATED")
    assert sorted(re.findall("hall|bar|band", jobs["python party.py &"].output)) == ["bar", "hall"]

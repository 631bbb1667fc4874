"""Runs the guide to declared sagas."""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.support.docs.pages import DOCS

GUIDE = DOCS / "guides" / "defining-sagas.md"

BOOK_TRIPS = """
from amends import SyncSagaClient
from holiday import Trip, holiday

with SyncSagaClient("localhost:7070") as client:
    itinerary = client.run(holiday(Trip("c1", "Oslo"))).output
    print(sorted([itinerary.flight, itinerary.hotel]))
    print(client.run(holiday(Trip("c1", "Tokyo"))).reason)
"""

# The guide only mentions sleeps, `wait_for_first`, `on_timeout` and a failed best-effort step, so this saga has them.
OFFER = """
from dataclasses import dataclass
from datetime import timedelta
from amends import Saga, is_set, not_none
from desk import book, charge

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
offer.step("chosen", book("room", not_none(reply.response.accepted).what), when=is_set(reply.response.accepted))
offer.step("fallback", book("room", offer.input.what), when=reply.timed_out)
offer.retriable("tip", charge("nobody", 1), best_effort=True)
"""


def rows(terminal, query):
    with closing(sqlite3.connect(terminal.folder / "desk.db")) as connection:
        return connection.execute(query).fetchall()


def test_holiday_commits_and_rolls_back(terminal):
    terminal.copy(GUIDE)
    terminal.write("book_trips.py", BOOK_TRIPS)
    terminal.serve("amends dev")
    desk = terminal.serve("python desk.py")

    assert terminal.run("python book_trips.py") == "[1, 2]\nNO_FUNDS\n"
    desk.wait_for("the balance is too low")
    assert rows(terminal, "SELECT city, count(*) FROM booking GROUP BY city") == [("Oslo", 2)]
    assert rows(terminal, "SELECT cents FROM account") == [(700,)]


@pytest.mark.timeout(300)
def test_control_flow_and_a_rejection_after_a_kill(terminal):
    """S3, S4, S11: the guide runs as written, and a rejecting signal after a kill rolls its saga back."""
    coordinator = terminal.follow(GUIDE)["amends dev --keep &"]
    shown = terminal.run("amends saga get t1")
    assert re.search(r"hotel\.1 +action +SUCCEEDED", shown)
    assert re.search("guide +action +SKIPPED", shown)
    assert "waits for the signal tour.Decision; after 2 days" in terminal.run("amends check tour.py")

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
        "failed best-effort steps: tip",
        "the balance is too low",
    ):
        assert re.search(line, shown), shown
    coordinator.wait_for("slept")
    terminal.run("amends export offer.py --out exported")
    assert "sleeps for 1 s" in terminal.run("amends check --strict offer.py")

    terminal.run("""amends saga start tour --id t2 --input '{"cities": ["Bern", "Graz"]}'""")
    coordinator.wait_for("t2  approval")
    assert rows(terminal, "SELECT count(*) FROM booking WHERE city IN ('Bern', 'Graz')") == [(2,)]

    coordinator.kill()
    coordinator = terminal.serve("amends dev --keep")
    assert "waits for a signal until" in terminal.run("amends saga get t2")
    terminal.run("""amends saga signal t2 approval --payload '{"approved": false}'""")
    coordinator.wait_for("t2  COMPENSATED")
    assert rows(terminal, "SELECT city FROM booking ORDER BY city") == [("Oslo",), ("Rome",), ("terrace",)]

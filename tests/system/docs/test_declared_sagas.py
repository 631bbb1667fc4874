"""Runs the guide to declared sagas."""

import sqlite3
from contextlib import closing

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

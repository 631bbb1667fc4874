"""The manual's examples pass `mypy --strict`."""

import pytest

from tests.support.docs.pages import DOCS, README, TUTORIAL


def guides(*names):
    return [DOCS / "guides" / f"{name}.md" for name in names]


@pytest.mark.timeout(400)
def test_examples_type_check(terminal):
    """All runs share one folder and its cache, because checking the SDK takes most of mypy's time."""
    terminal.write("mypy.ini", "[mypy]\n")  # Otherwise mypy finds this project's configuration in a parent folder.

    terminal.copy(*guides("defining-sagas"))
    terminal.run("mypy --strict holiday.py tour.py")

    terminal.copy(*guides("saga-functions", "function-waits", "function-failures", "schedules"), DOCS / "index.md")
    terminal.run("mypy --strict place_order.py two_ways.py reports.py subscription.py approvals.py rentals.py")
    terminal.run("mypy --strict invoices.py backorders.py car_rental.py late_failures.py blocking.py")

    terminal.copy(*guides("retries", "running-sagas", "recipes"))
    terminal.run("mypy --strict payment.py buy*.py worker.py cancel_order.py progress.py try_again.py")

    terminal.copy(README, TUTORIAL, *guides("participants", "remote-participants"))
    terminal.run("amends generate tickets.proto && amends generate --handlers plain seats.proto")
    terminal.copy(*guides("embedded"))
    terminal.run("mypy --strict trips.py seats.py seating.py remote.py theatre.py buy.py example.py")

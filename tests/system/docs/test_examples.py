"""Runs the guides in real processes and compares the output with the pages."""

import re
from datetime import timedelta

import pytest

from amends import SyncSagaClient, embedded_address
from tests.support.docs.pages import DOCS, README, TUTORIAL, blocks
from tests.support.docs.terminal import TIMEOUT_S

pytestmark = pytest.mark.slow

GUIDES = DOCS / "guides"


def test_readme_example_needs_no_other_process(terminal):
    terminal.follow(README)


def test_embedded_script_resumes_and_is_repaired_with_the_cli(terminal):
    page = GUIDES / "embedded.md"
    terminal.copy(page)
    first = terminal.start("python trips.py")
    first.wait_for("booked Rome")

    with SyncSagaClient(
        embedded_address(f"sqlite:///{terminal.folder}/sagas.db"), unavailable_timeout=timedelta(seconds=TIMEOUT_S)
    ) as client:
        first.wait_until(lambda: client.get("trip-1").succeeded_step_count, "the booking to be stored")
        first.kill()
        second = terminal.start("python trips.py")
        client.get("trip-1")

    assert "trip-1" in terminal.run("set -e\n" + blocks(page, "sh")[0])
    assert second.finish() == "cancelled Rome\ntrip-1 has ended\n"


@pytest.mark.exhaustive
def test_python_and_json_definitions_have_the_same_version(terminal):
    terminal.copy(TUTORIAL)
    terminal.run("amends generate tickets.proto")
    jobs = terminal.follow(DOCS / "reference" / "definitions.md")
    from_python, from_json = (re.search(r"version \w{16}", job.output)[0] for job in jobs.values())
    assert from_python == from_json


def test_outbox_guide(terminal):
    """O1, O2: committed events are delivered."""
    assert list(terminal.follow(GUIDES / "outbox.md")) == ["python publish_orders.py"]

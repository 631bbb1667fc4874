"""Runs the guides in real processes and compares the output with the pages."""

import re

import pytest

from tests.support.docs.pages import DOCS, README, TUTORIAL

pytestmark = pytest.mark.slow

GUIDES = DOCS / "guides"


def test_readme_example_needs_no_other_process(terminal):
    terminal.follow(README)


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

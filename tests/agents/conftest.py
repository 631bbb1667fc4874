"""Silences ADK's notices about its own features."""

import pytest

from tests.agents.processes import ADK_WARNINGS


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.filterwarnings(f"ignore:{ADK_WARNINGS}"))


@pytest.fixture
def chat():
    """A placeholder that `rehearsed` replaces."""

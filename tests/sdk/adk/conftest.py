"""Silences ADK's notices about its own features, and samples large parameter products."""

import pytest

from tests.sdk.adk.processes import ADK_WARNINGS


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.sampled)


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.filterwarnings(f"ignore:{ADK_WARNINGS}"))

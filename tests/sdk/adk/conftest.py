"""Silences ADK's notices about its own features, and samples the cases of each test."""

import pytest

from tests.sdk.adk.processes import ADK_WARNINGS


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.sampled(1))


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.filterwarnings(f"ignore:{ADK_WARNINGS}"))

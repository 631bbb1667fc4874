"""Marks a test `slow` where it repeats on PostgreSQL."""

import pytest


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.repeat_tier("slow"))

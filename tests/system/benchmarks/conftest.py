"""Marks every test in this folder `slow`."""

import pytest


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.slow)

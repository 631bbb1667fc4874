"""Fixtures for running documented examples."""

import pytest

from tests.support.docs.terminal import Terminal


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.slow)


@pytest.fixture
def terminal(tmp_path):
    with Terminal(tmp_path) as terminal:
        yield terminal

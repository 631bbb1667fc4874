"""Fixtures for running documented examples."""

import pytest

from tests.support.docs.no_inference import NoInference
from tests.support.docs.terminal import Terminal


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.slow)


@pytest.fixture
def terminal(tmp_path):
    with Terminal(tmp_path) as terminal:
        yield terminal


@pytest.fixture
def no_inference(terminal):
    """Disable `amends._inference` in every Python process that the terminal starts."""
    return NoInference(terminal)

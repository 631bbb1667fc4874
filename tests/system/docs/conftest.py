"""Fixtures for running documented examples."""

import pytest

from tests.support.docs.no_inference import NoInference
from tests.support.docs.terminal import Terminal


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.slow)


@pytest.fixture
def terminal(tmp_path):
    """No program of the manual may patch the standard library."""
    with Terminal(tmp_path) as terminal:
        terminal.inference = NoInference(terminal)
        yield terminal
    terminal.inference.check()


@pytest.fixture
def no_inference(terminal):
    """Disable `amends._inference` in every Python process that the terminal starts."""
    terminal.inference.disable()
    return terminal.inference

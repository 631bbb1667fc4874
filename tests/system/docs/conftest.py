"""Fixtures for running documented examples."""

import os

import pytest

from tests.support.docs.no_inference import NoInference
from tests.support.docs.terminal import Terminal
from tests.support.docs.warning_check import expected_warnings
from tests.support.processes import CHECKOUT

__all__ = ["expected_warnings"]


def pytest_collectstart(collector):
    collector.add_marker(pytest.mark.slow)


@pytest.fixture
def terminal(tmp_path, expected_warnings):
    """No program of the manual may patch the standard library."""
    with Terminal(tmp_path) as terminal:
        terminal.inference = NoInference(terminal)
        yield terminal
    terminal.inference.check()
    expected_warnings.update(terminal.shown_warnings)


@pytest.fixture
def demo_runners(terminal):
    """Let the terminal import `tools.demos`, as a command in the checkout's root can."""
    terminal.environment["PYTHONPATH"] += f"{os.pathsep}{CHECKOUT}"


@pytest.fixture
def no_inference(terminal):
    """Disable `amends._inference` in every Python process that the terminal starts."""
    terminal.inference.disable()
    return terminal.inference

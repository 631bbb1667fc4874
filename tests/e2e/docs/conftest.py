"""Fixtures for running documented examples."""

import pytest

from tests.support.docs.terminal import Terminal


@pytest.fixture
def terminal(tmp_path):
    with Terminal(tmp_path) as terminal:
        yield terminal

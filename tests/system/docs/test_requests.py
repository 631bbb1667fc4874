"""Runs the guide to requests, rejections and metadata."""

import pytest

from tests.support.docs.pages import DOCS


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_guide(terminal):
    terminal.follow(DOCS / "guides" / "defining-sagas.md")

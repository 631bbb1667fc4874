"""A fresh agent shop database."""

import pytest

from agent_shop.database import open_database


@pytest.fixture
def database(tmp_path):
    with open_database(tmp_path / "agent_shop.db"):
        yield

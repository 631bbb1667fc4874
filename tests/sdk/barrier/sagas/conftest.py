"""Gives each test an empty database and a bank with default behaviour."""

import pytest

from agent_shop.database import open_database
from tests.sdk.barrier.sagas.bank import BANK


@pytest.fixture(autouse=True)
def bank(tmp_path):
    BANK.__init__()
    with open_database(tmp_path / "bank.db"):
        yield BANK

"""Gives each test a healthy shop with an empty database."""

import pytest

from tests.system.sagas.repairs.trips import open_database, trouble


@pytest.fixture(autouse=True)
def empty_shop(tmp_path):
    engine = open_database(tmp_path)
    trouble.clear()
    yield
    engine.dispose()

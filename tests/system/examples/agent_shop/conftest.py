"""A fresh storefront database."""

import pytest

from storefront.database import open_database


@pytest.fixture
def database(tmp_path):
    with open_database(tmp_path / "storefront.db"):
        yield

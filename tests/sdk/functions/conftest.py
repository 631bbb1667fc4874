"""Gives each test its own service."""

import pytest

from tests.sdk.functions.shop import Shop


@pytest.fixture
def shop():
    return Shop()

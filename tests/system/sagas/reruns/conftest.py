"""Resets the provider."""

import pytest

from tests.system.sagas.reruns.shop import provider


@pytest.fixture(autouse=True)
def provider_is_down():
    provider.is_down = True
    provider.charged.clear()

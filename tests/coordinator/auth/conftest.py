"""Fixtures of the security tests."""

import pytest

from tests.support.security import Site


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Credential files that are reloaded without delay. No coordinator runs yet."""
    monkeypatch.setattr("amends._network.tls.files.RELOAD_INTERVAL_S", 0)
    monkeypatch.setattr("amends_coordinator.grpc_api.access.RECHECK_INTERVAL_S", 0.02)
    return Site(tmp_path)


@pytest.fixture
async def secured(site):
    async with site.coordinator():
        yield site

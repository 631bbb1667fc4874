"""Fixtures of the telemetry tests."""

import pytest

from tests.support.telemetry.receiver import receiver


@pytest.fixture
async def sink():
    """A running OTLP receiver."""
    async with receiver() as running:
        yield running

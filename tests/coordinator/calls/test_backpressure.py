"""The coordinator sends a full instance only what it has accepted, and probes for more."""

import asyncio

import pytest

from amends.testing import VirtualLoop
from amends_coordinator.calls.backpressure import DOUBLING_S, Backpressure
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.states import Outcome

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]


def run(main):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


def send_all(pressure, method, address="a"):
    """Return how many of 100 calls may be sent."""
    sent = 0
    while sent < 100 and pressure.has_room(address, method):
        pressure.count(address, method, 1)
        sent += 1
    return sent


def test_methods_share_the_window_of_a_full_limit():
    async def main():
        pressure = Backpressure()
        for method in ("hold", "pay"):
            pressure.count("a", method, 3)
            pause_s = pressure.turned_away("a", method, AttemptResult(outcome=Outcome.NOT_SENT, full_limit="threads"))
            pressure.count("a", method, -1)
        assert [send_all(pressure, "pay"), send_all(pressure, "mail"), send_all(pressure, "pay", "b")] == [0, 100, 100]
        pressure.count("a", "hold", -1)
        assert send_all(pressure, "pay") == 1
        await asyncio.sleep(pause_s + 0.01)
        for probes in (1, 1, 2, 4):
            assert send_all(pressure, "pay") == probes
            await asyncio.sleep(DOUBLING_S)

    run(main)

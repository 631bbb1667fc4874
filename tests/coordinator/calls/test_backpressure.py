"""The coordinator sends a full instance only what it has accepted, and probes for more."""

import asyncio

import pytest

from amends.testing import VirtualLoop
from amends_coordinator.calls.backpressure import (
    DOUBLING_S,
    FREE_CALLS,
    SLOW_PING_S,
    STARVED_CALLS,
    STARVED_MEMORY_S,
    STARVED_PING_S,
    Backpressure,
    Ramp,
)
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.states import Outcome

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

FULL = AttemptResult(outcome=Outcome.NOT_SENT, full_limit="threads")


def run(main):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


def send_all(pressure, method):
    """Return how many of 100 calls may be sent."""
    sent = 0
    while sent < 100 and pressure.has_room(method):
        pressure.in_flight[method] += 1
        sent += 1
    return sent


def test_methods_share_the_window_of_a_full_limit():
    async def main():
        pressure = Backpressure()
        for method in ("hold", "pay"):
            pressure.in_flight[method] += 3
            pause_s = pressure.turned_away(method, FULL, round_trip_s=0.1)
            pressure.in_flight[method] -= 1
        assert [send_all(pressure, "pay"), send_all(pressure, "mail")] == [0, 100]
        pressure.in_flight["hold"] -= 1
        assert send_all(pressure, "pay") == 1
        await asyncio.sleep(pause_s + 0.01)
        for probes in (1, 1, 2, 4):
            assert send_all(pressure, "pay") == probes
            await asyncio.sleep(DOUBLING_S)

    run(main)


def test_slow_instance_gets_no_more_probes_until_it_could_have_replied():
    async def main():
        pressure = Backpressure()
        pressure.in_flight["hold"] += 3
        pause_s = pressure.turned_away("hold", FULL, round_trip_s=3)
        pressure.in_flight["hold"] -= 1
        await asyncio.sleep(pause_s + 0.01)
        for probes in (1, 0, 1):
            assert send_all(pressure, "hold") == probes
            await asyncio.sleep(3)

    run(main)


@pytest.mark.parametrize(("round_trip_s", "free"), [(0.1, FREE_CALLS), (SLOW_PING_S, STARVED_CALLS)])
def test_instance_that_is_slow_to_turn_a_call_away_gets_few_calls_for_a_while(round_trip_s, free):
    async def main():
        ramp = Ramp(lambda: asyncio.sleep(2 * SLOW_PING_S))
        ramp.turned_away(round_trip_s)
        assert await calls_per_ping(ramp, 3) == [free] * 3
        await asyncio.sleep(STARVED_MEMORY_S)
        assert await calls_per_ping(ramp, 1) == [FREE_CALLS]

    run(main)


def test_very_slow_ping_slows_calls_that_are_never_turned_away():
    """An async step without limits has no other sign of a starved participant."""

    async def main():
        ramp = Ramp(lambda: asyncio.sleep(1.1 * STARVED_PING_S))
        assert [await calls_per_ping(ramp, 1) for _ in range(2)] == [[FREE_CALLS], [STARVED_CALLS]]

    run(main)


def test_starved_instance_gets_more_calls_after_each_quick_ping():
    """Handlers that only wait cost no processor time, so they must not block other calls."""

    async def main():
        ramp = Ramp(lambda: asyncio.sleep(0.01))
        ramp.turned_away(SLOW_PING_S)
        assert await calls_per_ping(ramp, 3) == [STARVED_CALLS, 2 * STARVED_CALLS, 3 * STARVED_CALLS]

    run(main)


async def calls_per_ping(ramp, pings):
    """Send calls that never end, and return how many are in flight at each ping."""
    call_count, counts = 0, []
    for _ in range(pings):
        while ramp.allows_more_than(call_count, on_growth=lambda: None):
            call_count += 1
        counts.append(call_count)
        await ramp.pinging
    return counts

"""A driver's wake-up timer, on the event loop that a coordinator uses."""

import asyncio

import pytest
import uvloop

from amends_coordinator.engine.execution.driver import Driver

pytestmark = pytest.mark.unit


def test_overdue_timer_is_kept_when_it_is_set_again():
    """For a time that has passed, uvloop returns a plain handle."""

    async def main():
        driver, woken = object.__new__(Driver), asyncio.Queue()
        driver._wake_time, driver._timer, driver._wake = 1, None, lambda: woken.put_nowait(None)
        driver._set_timer(2)
        first = driver._timer
        driver._set_timer(2)
        assert driver._timer is first
        await asyncio.wait_for(woken.get(), 30)

    uvloop.run(main())

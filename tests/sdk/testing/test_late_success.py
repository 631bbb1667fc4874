"""A step with nothing to undo gets a warning if it succeeds after its deadline."""

import asyncio
import threading
from datetime import timedelta

import pytest

from amends import RunningSaga, Service
from amends.testing import Rehearsal, run

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]


@pytest.mark.parametrize(
    ("duration_s", "warning_count"), [(4.95, 0), pytest.param(9, 1, marks=pytest.mark.provokes("late-success"))]
)
def test_rehearsal_warns_only_of_a_success_after_the_deadline(duration_s, warning_count):
    vendor = Service("late_success.Vendor", barrier=False)
    answered = threading.Event()

    @vendor.step
    def put_account(name: str) -> None:
        answered.wait()

    @vendor.saga(timeout=timedelta(minutes=1))
    async def enrol(saga: RunningSaga) -> None:
        await saga.call(put_account("B"), compensation=False)

    async def main():
        async with Rehearsal({"vendor": [vendor]}) as rehearsal:
            handle = await rehearsal.client.start(enrol(), saga_id="s")
            asyncio.get_running_loop().call_later(duration_s, answered.set)
            await asyncio.sleep(1)
            await handle.abort("withdrawn")
            await asyncio.sleep(10)
        return rehearsal.warnings

    warnings = run(main)
    assert len(warnings) == warning_count
    assert all("succeeded after its deadline" in warning for warning in warnings)

"""Sagas that wait for days in a rehearsal."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Committed, Compensated, Saga, Service
from amends.testing import Rehearsal, StuckError, run
from amends.v1 import saga_pb2

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]

DAY = timedelta(days=1)
SWEEP = timedelta(seconds=5)


@dataclass
class Reminder:
    text: str


mail = Service("long_waits.Mail", barrier=False)


@mail.step
async def remind(request: Reminder) -> None:
    pass


def sleeping(duration):
    saga = Saga("remind", input=Reminder, timeout=30 * DAY)
    saga.sleep("pause", duration)
    saga.pivot("remind", remind(saga.input))
    return saga


def approval():
    saga = Saga("approve", input=Reminder, timeout=30 * DAY)
    answer = saga.wait_for("answer", Reminder, timeout=7 * DAY)
    saga.pivot("remind", remind(answer.response))
    return saga


def rehearse(scenario, settings=None, **options):
    """Return the scenario's result, its virtual duration and the iterations of the event loop."""

    async def main():
        async with Rehearsal({"mail": [mail]}, settings=settings) as rehearsal:
            began = rehearsal.now
            return await scenario(rehearsal), rehearsal.now - began, asyncio.get_running_loop().iterations

    return run(main, **options)


@pytest.mark.parametrize("through_client", [False, True])
def test_month_of_sleep_is_cheap_and_punctual(through_client):
    saga = sleeping(29 * DAY)
    end, took, iterations = rehearse(lambda it: (it.client if through_client else it).run(saga, Reminder("x")))
    assert isinstance(end, Committed)
    assert 29 * DAY <= took <= 29 * DAY + SWEEP
    assert iterations < 100_000, "a sweep every five seconds would take millions"


def test_signal_after_days_continues_at_once():
    async def scenario(rehearsal):
        handle = await rehearsal.client.start(approval(), Reminder("x"))
        await asyncio.sleep((3 * DAY).total_seconds())
        await handle.signal("answer", Reminder("yes"))
        return await handle.wait()

    end, took, _ = rehearse(scenario)
    assert isinstance(end, Committed)
    assert took < 3 * DAY + timedelta(seconds=1)


def test_wait_expires_after_a_crash():
    async def scenario(rehearsal):
        handle = await rehearsal.client.start(approval(), Reminder("x"))
        await asyncio.sleep(DAY.total_seconds())
        rehearsal.kill()
        return await handle.wait()

    end, took, _ = rehearse(scenario)
    assert isinstance(end, Compensated)
    assert 7 * DAY <= took < 7 * DAY + timedelta(minutes=1)


def test_abandoned_client_driven_saga_expires():
    """S12: skipped sweeps are no outage, which would restart the idle timeout."""

    async def scenario(rehearsal):
        async with rehearsal.client.attach("o", create=True, idle_timeout=3 * DAY, saga_timeout=30 * DAY) as saga:
            await saga.call("remind", remind(Reminder("x")), compensation=remind(Reminder("undo")))
        return await rehearsal.settled("o")

    end, took, _ = rehearse(scenario)
    assert end.state == saga_pb2.Saga.STATE_COMPENSATED
    assert 3 * DAY <= took < 3 * DAY + timedelta(minutes=1)


def test_idle_coordinator_purges_on_time():
    async def scenario(rehearsal):
        await rehearsal.run(sleeping(SWEEP), Reminder("x"), saga_id="o")
        await asyncio.sleep(700)
        return await rehearsal.client.get("o")

    saga, _, _ = rehearse(scenario, settings={"retention_s": 600})
    assert not saga.intents


def test_given_duration_includes_the_waits():
    with pytest.raises(StuckError, match="exceeded 1 day"):
        rehearse(lambda it: it.run(sleeping(3 * DAY), Reminder("x")), longest=DAY)


def test_endless_wait_without_a_saga_is_reported():
    with pytest.raises(StuckError, match="exceeded 2 days"):
        rehearse(lambda _: asyncio.Event().wait())


def test_wait_that_ends_early_does_not_lengthen_the_run():
    async def scenario(rehearsal):
        handle = await rehearsal.client.start(approval(), Reminder("x"))
        await asyncio.sleep(60)
        await handle.signal("answer", Reminder("yes"))
        await asyncio.sleep((3 * DAY).total_seconds())

    with pytest.raises(StuckError, match="exceeded 2 days"):
        rehearse(scenario)

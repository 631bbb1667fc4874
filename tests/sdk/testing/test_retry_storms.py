"""Many calls of one method fail, as those of one tenant may. They back off, and the method's other calls go on."""

import asyncio
from collections import defaultdict
from datetime import timedelta
from itertools import pairwise
from math import inf
from types import SimpleNamespace

import pytest

from amends import Retry, RunningSaga, Service, StepGivenUp, TryLater
from amends.testing import Rehearsal, monotonic, run
from amends_coordinator.core.retries import backoff

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow, pytest.mark.timeout(600)]

SECOND = timedelta(seconds=1)
MINUTE = timedelta(minutes=1)
DAY = timedelta(days=1)
OUTAGE_S = 180
SHORT_DELAYS = {
    "initial_delay equal to the default": Retry(total_timeout=DAY, initial_delay=0.1 * SECOND),
    "initial_delay near the default": Retry(total_timeout=DAY, initial_delay=0.101 * SECOND),
}
RETRIES = SHORT_DELAYS | {
    "20 s": Retry(total_timeout=20 * SECOND),
    "100 s": Retry(total_timeout=100 * SECOND),
    "100 s of errors": Retry(total_timeout=100 * SECOND),
    "12 errors": Retry(total_timeout=DAY, maximum_attempts=12),
    "maximum_delay": Retry(total_timeout=DAY, maximum_delay=5 * SECOND),
    "initial_delay": Retry(total_timeout=DAY, initial_delay=SECOND),
}

shop = Service("retry_storms.Shop", barrier=False)
ready_s = {}
attempts_s = defaultdict(list)


def call_vendor(name):
    attempts_s[name].append(monotonic())
    if monotonic() >= ready_s[name]:
        return
    if "errors" in name:
        raise ConnectionError("503")
    raise TryLater("not yet", retry_after=10 * SECOND if name == "retry_after" else None)


@shop.step
async def charge(name: str) -> None:
    call_vendor(name)


@shop.step
async def ship(name: str) -> None:
    call_vendor(name)


@shop.step
async def pack(name: str) -> None:
    await asyncio.sleep(1)


@shop.saga(timeout=DAY)
async def patient(saga: RunningSaga, name: str) -> None:
    await saga.call(charge(name), compensation=False)


@shop.saga(timeout=MINUTE)
async def hurried(saga: RunningSaga, name: str) -> None:
    await saga.call(charge(name), compensation=False)


@shop.saga(timeout=DAY)
async def locking(saga: RunningSaga, name: str) -> None:
    await saga.call(charge(name), compensation=False)


locking.lock("name", locking.input.name)


@shop.saga(timeout=DAY)
async def shipping(saga: RunningSaga, name: str) -> None:
    await saga.call(ship(name), compensation=False)


@shop.saga(timeout=DAY)
async def trying(saga: RunningSaga, name: str) -> str:
    try:
        await saga.try_call(charge(name), compensation=False, retry=RETRIES[name])
    except StepGivenUp:
        return "gave up"
    return "charged"


@shop.saga(timeout=DAY)
async def racing(saga: RunningSaga, name: str) -> str:
    call = asyncio.ensure_future(saga.call(charge(name), compensation=False))
    timer = asyncio.ensure_future(saga.sleep("limit", MINUTE))
    done, pending = await asyncio.wait([call, timer], return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    return "charged" if call in done else "too late"


@shop.saga(timeout=DAY)
async def racing_later(saga: RunningSaga, name: str) -> str:
    call = asyncio.ensure_future(saga.call(charge(name), compensation=False))
    await saga.call(pack(name), compensation=False)
    timer = asyncio.ensure_future(saga.sleep("limit", SECOND))
    done, pending = await asyncio.wait([call, timer], return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    return "charged" if call in done else "too late"


# The saga, the seconds until its step works, its result, and the most seconds that it may take.
BYSTANDERS = {
    "healthy": (patient, 0, "Committed", 1),
    "one failure": (patient, 0.01, "Committed", 1),
    "ready after 2 s": (patient, 2, "Committed", 7),
    "ready after 20 s": (patient, 20, "Committed", 66),
    "ready after 45 s": (patient, 45, "Committed", 106),
    "ready before the timeout": (hurried, 45, "Committed", 51),
    "ready before a timer": (racing, 45, "charged", 51),
    "retry_after": (patient, 65, "Committed", 77),
    "other method": (shipping, 45, "Committed", 51),
    "lock": (locking, 45, "Committed", 51),
    "maximum_delay": (trying, 45, "charged", 51),
    "initial_delay": (trying, 45, "charged", 51),
    "20 s": (trying, inf, "gave up", 26),
    "100 s": (trying, inf, "gave up", 110),
    "100 s of errors": (trying, inf, "gave up", 110),
    "12 errors": (trying, inf, "gave up", 33),
    "timeout": (hurried, inf, "Compensated", 62),
    "abort": (patient, inf, "Compensated", 72),
}


async def run_bystander(client, name):
    saga, failing_s, *_ = BYSTANDERS[name]
    began_s = monotonic()
    ready_s[name] = began_s + failing_s
    handle = await client.start(saga(name))
    if name == "abort":
        await asyncio.sleep(70)
        await handle.abort()

    end = await handle.wait()
    return SimpleNamespace(result=getattr(end, "output", None) or type(end).__name__, took_s=monotonic() - began_s)


def rehearse(count, bystanders=(), outage_s=OUTAGE_S):
    """Return the attempt times of each failing order, and the ends of the bystanders."""
    orders = [f"order {number}" for number in range(count)]
    attempts_s.clear()
    ready_s.update(dict.fromkeys(orders, outage_s))

    async def main():
        async with Rehearsal({"shop": [shop]}, settings={"sweep_interval_s": 1}) as rehearsal:
            for name in orders:
                await rehearsal.client.start(patient(name))
            await asyncio.sleep(20)

            ends = {name: asyncio.create_task(run_bystander(rehearsal.client, name)) for name in bystanders}
            await asyncio.sleep(outage_s + 60)
            return {name: await end for name, end in ends.items()}

    ends = run(main, patience_s=600)
    return SimpleNamespace(orders=[attempts_s[name] for name in orders], bystanders=ends)


@pytest.fixture(scope="module", params=[20, pytest.param(1, marks=pytest.mark.exhaustive)])
def storm(request):
    """Rehearse 1,200 failing orders, which get the longest backoff. In CI, each order counts as 20."""
    scale = request.param
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backoff, "RETRY_STORM_CALLS", backoff.RETRY_STORM_CALLS // scale)
        patch.setattr(backoff, "DELAY_PER_FAILING_CALL_US", backoff.DELAY_PER_FAILING_CALL_US * scale)
        yield rehearse(1_200 // scale, BYSTANDERS)


@pytest.mark.parametrize("name", BYSTANDERS)
def test_bystander_keeps_its_result_and_does_not_starve(storm, name):
    *_, result, longest_s = BYSTANDERS[name]

    assert storm.bystanders[name].result == result
    assert storm.bystanders[name].took_s <= longest_s


def test_every_order_is_retried_within_a_minute_until_it_succeeds(storm):
    delays_s = [later - earlier for times_s in storm.orders for earlier, later in pairwise(times_s)]

    assert 45 < max(delays_s) <= 60
    assert all(times_s[-1] >= OUTAGE_S for times_s in storm.orders)


def test_ten_times_the_orders_make_at_most_three_times_the_attempts(storm):
    small = rehearse(len(storm.orders) // 10)

    assert sum(map(len, storm.orders)) <= 3 * sum(map(len, small.orders))


@pytest.fixture(scope="module")
def small_crowd():
    """Just enough orders for the longer backoff wait for a result that is ready after half a second."""
    orders = [f"order {number}" for number in range(backoff.RETRY_STORM_CALLS + 5)]
    attempts_s.clear()
    ready_s.update(dict.fromkeys([*orders, *SHORT_DELAYS, "race"], 0.5))

    async def main():
        async with Rehearsal({"shop": [shop]}) as rehearsal:
            for name in orders:
                await rehearsal.client.start(patient(name))
            await asyncio.sleep(0.15)

            for name in SHORT_DELAYS:
                await rehearsal.client.start(trying(name))
            end = await rehearsal.run(racing_later("race"))
            await asyncio.sleep(10)
            return end.output

    race = run(main, patience_s=600)
    seen_s = {name: times_s[-1] for name, times_s in attempts_s.items()}
    return SimpleNamespace(seen_s=seen_s, race=race)


def test_small_crowd_sees_an_early_result_promptly(small_crowd):
    assert small_crowd.seen_s.keys() >= SHORT_DELAYS.keys()
    assert min(small_crowd.seen_s.values()) >= 0.5
    assert max(small_crowd.seen_s.values()) < 2


def test_call_in_a_small_crowd_wins_its_race_with_a_later_timer(small_crowd):
    assert small_crowd.race == "charged"


def test_calls_up_to_the_threshold_keep_their_exact_times(storm, monkeypatch):
    count = backoff.RETRY_STORM_CALLS
    with_rule = rehearse(count, outage_s=15)
    monkeypatch.setattr(backoff, "RETRY_STORM_CALLS", inf)

    assert rehearse(count, outage_s=15).orders == with_rule.orders

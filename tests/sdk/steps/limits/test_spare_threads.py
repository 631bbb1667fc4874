"""Methods that hang leave threads for the others."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from amends._definition.options import Limit
from amends._protocol.saga_functions import LAUNCH_STEP
from amends._steps.context import Direction
from amends._steps.limits import limiter as limiter_module
from amends._steps.limits.limiter import WARN_AFTER_S, Limiter, LimitReachedError

pytestmark = pytest.mark.unit

STEP = SimpleNamespace(
    step="pay", attempt=1, state=SimpleNamespace(reports=None), direction=Direction.ACTION, time_remaining=lambda: 0
)
"""A call with no time left is turned away without a wait."""
CHARGE = SimpleNamespace(name="Charge", sync=True, limits=())
REFUND = SimpleNamespace(name="Refund", sync=True, limits=())


async def start(limiter, name, count, *limits):
    """Start calls that never end. Return their permits, and the limit that turned a call away."""
    method = SimpleNamespace(name=name, sync=True, limits=limits)
    calls = SimpleNamespace(permits=[], full_limit=None)
    try:
        for _ in range(count):
            calls.permits.append(await limiter.acquire(method, STEP))
    except LimitReachedError as error:
        calls.full_limit = error.name
    return calls


@pytest.mark.parametrize(("threads", "expected"), [(1, 1), (3, 3), (4, 3), (16, 12), (100, 92)])
async def test_one_method_leaves_spare_threads(threads, expected):
    charges = await start(Limiter(threads), "Charge", 200)

    assert len(charges.permits) == expected


@pytest.mark.parametrize("seed", range(20))
async def test_three_methods_that_hang_in_any_order_leave_a_thread(seed):
    limiter = Limiter(16)
    dice = random.Random(seed)
    for name in dice.choices(["Charge", "Lookup", "Refund"], k=20):
        await start(limiter, name, dice.randint(1, 16))

    greetings = await start(limiter, "Greet", 1)

    assert len(greetings.permits) == 1


async def test_method_that_hangs_shares_no_limit_name_with_a_healthy_one():
    """The coordinator would queue their calls for the same room."""
    limiter = Limiter(16)
    started = [await start(limiter, name, 20) for name in ("Charge", "Lookup", "Refund", "Greet", "Ship")]
    *_, greetings, shipments = started
    charges = await start(limiter, "Charge", 1)

    assert [len(calls.permits) for calls in started] == [12, 2, 1, 1, 0]
    assert charges.full_limit == "threads of Charge"
    assert greetings.full_limit == "threads of Greet"
    assert shipments.full_limit == "threads"


@pytest.mark.parametrize(("concurrency", "expected"), [(6, 6), (14, 14), (16, 16), (50, 16)])
async def test_declared_concurrency_may_use_the_spare_threads(concurrency, expected):
    charges = await start(Limiter(16), "Charge", 50, Limit("Payments", concurrency=concurrency))

    assert len(charges.permits) == expected


async def test_total_concurrency_leaves_the_spare_threads():
    charges = await start(Limiter(16), "Charge", 50, Limit("Payments", concurrency=50, is_total=True))

    assert len(charges.permits) == 12


async def test_busy_method_gives_up_threads_even_if_it_always_asks_first():
    limiter = Limiter(16)
    charges = await start(limiter, "Charge", 20)

    refund_count = 0
    for permit in charges.permits:
        limiter.release(permit)
        await start(limiter, "Charge", 20)
        refunds = await start(limiter, "Refund", 20)
        refund_count += len(refunds.permits)

    assert refund_count == 4


async def test_handler_that_waits_for_a_saga_makes_room_for_its_own_method():
    limiter = Limiter(16)
    orders = await start(limiter, "Order", 20)

    with limiter.saga_wait(orders.permits[0], ["Order"]):
        nested = await start(limiter, "Order", 20)

    assert len(nested.permits) == 1


async def test_call_from_outside_a_saga_takes_a_spare_thread():
    limiter = Limiter(4)
    await start(limiter, "Charge", 4)

    permit = await asyncio.wait_for(limiter.acquire(CHARGE, None), timeout=10)

    assert permit.is_held


@pytest.mark.parametrize(("methods", "step"), [([CHARGE], "pay"), ([CHARGE, REFUND], LAUNCH_STEP)])
def test_only_method_or_a_launch_gets_the_whole_capacity(methods, step):
    limiter = Limiter(None)
    limiter.set_methods(methods)

    permits = [limiter.acquire_capacity(CHARGE, SimpleNamespace(step=step), 4) for _ in range(4)]

    assert all(permit.is_held for permit in permits)


@pytest.mark.parametrize(
    ("queued_s", "expected"),
    [(WARN_AFTER_S / 2, 0), pytest.param(WARN_AFTER_S, 1, marks=pytest.mark.provokes("calls-queued"))],
)
def test_calls_that_keep_queueing_beside_spare_room_get_one_warning(queued_s, expected, monkeypatch, caplog):
    limiter = Limiter(None)
    monkeypatch.setattr(limiter_module, "_now_s", lambda _: 0)
    for _ in range(3):
        limiter.acquire_capacity(CHARGE, STEP, 4)

    for now_s in (0, queued_s, queued_s):
        monkeypatch.setattr(limiter_module, "_now_s", lambda _, now_s=now_s: now_s)
        with pytest.raises(LimitReachedError):
            limiter.acquire_capacity(CHARGE, STEP, 4)

    assert caplog.text.count("set concurrency= on the step") == expected


def test_separate_bursts_get_no_warning(monkeypatch, caplog):
    limiter = Limiter(None)

    for now_s in (0, 10 * WARN_AFTER_S):
        monkeypatch.setattr(limiter_module, "_now_s", lambda _, now_s=now_s: now_s)
        permits = [limiter.acquire_capacity(CHARGE, STEP, 4) for _ in range(3)]
        with pytest.raises(LimitReachedError):
            limiter.acquire_capacity(CHARGE, STEP, 4)
        for permit in permits:
            limiter.release(permit)

    assert "calls-queued" not in caplog.text

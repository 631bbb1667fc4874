"""A rate turns a call away at once if it cannot start the call in time, and states itself."""

import asyncio
from types import SimpleNamespace

import pytest

from amends._definition.options import Limit
from amends._steps import wire
from amends._steps.context import Direction
from amends._steps.limits.limiter import MAX_WAIT_S, RATE_MARGIN, Limiter, LimitReachedError
from amends.testing import VirtualLoop

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]


def burst(limit, count, *, remaining_s=30.0, threads=1):
    """Start calls that never end. Return when each started or was turned away, and its error."""
    limiter = Limiter(threads)
    method = SimpleNamespace(name="Send", sync=False, limits=(limit,))
    step = SimpleNamespace(direction=Direction.ACTION, time_remaining=lambda: remaining_s)

    async def call():
        now = asyncio.get_running_loop().time
        began_s = now()
        try:
            await limiter.acquire(method, step)
        except LimitReachedError as error:
            return now() - began_s, error
        return now() - began_s, None

    async def main():
        return await asyncio.gather(*(call() for _ in range(count)))

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main())


@pytest.mark.parametrize(("rate", "accepted"), [(5, 1), (25, 3), (100, 11)])
def test_rate_keeps_only_the_calls_that_it_can_start_in_time(rate, accepted):
    """S13: a crash of the coordinator leaves a call that waits here in doubt."""
    results = burst(Limit("mail", rate=rate), 20)
    assert [error for _, error in results[:accepted]] == [None] * accepted
    for waited_s, error in results[accepted:]:
        assert waited_s == 0
        assert error.name == "mail"
        assert error.rate == rate / RATE_MARGIN
        assert error.delay_s == pytest.approx(accepted / error.rate, abs=0.01)


def test_short_timeout_shortens_the_wait_for_a_rate():
    assert [error is None for _, error in burst(Limit("mail", rate=25), 2, remaining_s=1)] == [True, False]


def test_call_without_a_deadline_waits_for_its_rate():
    assert [error for _, error in burst(Limit("mail", rate=1), 3, remaining_s=None)] == [None] * 3


@pytest.mark.parametrize("limit", [Limit("mail", concurrency=1), Limit("mail", concurrency=1, rate=100)])
def test_full_concurrency_waits_briefly_and_states_no_rate(limit):
    _, (waited_s, error) = burst(limit, 2)
    assert waited_s == pytest.approx(MAX_WAIT_S)
    assert error.delay_s == 0
    assert error.rate is None


def test_sync_server_states_its_rate():
    _, (_, error) = burst(Limit("mail", rate=0.01), 2, threads=None)
    trailers = dict(wire.full(error.name, error.delay_s, error.rate, participant="post").trailers)
    assert trailers["amends-full"] == "mail"
    assert float(trailers["amends-rate"]) == 0.01 / RATE_MARGIN

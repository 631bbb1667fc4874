"""A run does not fail while its request waits for a busy coordinator, and a dead worker is still noticed."""

import asyncio

import pytest

from amends import Committed, RunningSaga
from amends._functions.worker import _RunSession
from amends_coordinator.engine.cluster.sweeper import Sweeper
from amends_coordinator.engine.execution.executor import Executor
from amends_coordinator.grpc_api.servicers.runs import RunService
from tests.sdk.functions.shop import MINUTE, Item, at, now_s
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


@pytest.fixture
def delay(monkeypatch):
    """Return a function that makes each call of a method wait, but not beyond a virtual time."""

    def patch(owner, name, delay_s, *, until_s):
        method = getattr(owner, name)

        async def delayed(*arguments):
            await asyncio.sleep(min(delay_s, until_s - now_s()))
            return await method(*arguments)

        monkeypatch.setattr(owner, name, delayed)

    return patch


@pytest.fixture
def flow(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        await saga.sleep("nap", MINUTE)
        await saga.pivot("pay", shop.do("pay", 7))

    return flow


@pytest.mark.parametrize("method", [(RunService, "_history"), (Executor, "submit")], ids=["history", "executor"])
@on_virtual_time
async def test_run_survives_a_request_that_waits_in_the_node(shop, flow, delay, method):
    async with shop.started(flow) as handle:
        await at(59)
        delay(*method, 60, until_s=78)

        assert isinstance(await shop.end(handle), Committed)
        assert now_s() >= 78
    assert shop.log == ["pay"]


@on_virtual_time
async def test_run_survives_a_request_that_has_not_reached_a_busy_node(shop, flow, delay):
    delay(Sweeper, "_sweep", 0.6, until_s=100)
    delay(_RunSession, "execute", 60, until_s=105)

    assert isinstance(await shop.run(flow), Committed)


@pytest.mark.parametrize(("busy_s", "noticed_s"), [(0, 10), (30, 40), (1_000, 130)])
@on_virtual_time
async def test_silent_run_fails_once_the_node_is_quiet_or_after_the_limit(shop, flow, delay, busy_s, noticed_s):
    delay(Sweeper, "_sweep", 0.6, until_s=busy_s)
    delay(_RunSession, "history", 1_000, until_s=1_000)

    async with shop.started(flow) as handle:
        await at(noticed_s - 2)
        assert not (await handle.get()).dead_letters

        await at(noticed_s + 6)  # A rehearsal sweeps every 5 s.
        (letter,) = (await handle.get()).dead_letters
        assert "sent no request" in letter.last_error

"""A step that was given up is not taken for a decline, in the first run or in a replay."""

from contextlib import suppress

import pytest

from amends import Compensated, RunningSaga, StepGivenUp, StepRejected, SyncRunningSaga, WiringFault
from amends.testing import Rehearsal
from tests.sdk.functions.shop import MINUTE, Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time


@pytest.fixture
def charge(shop):
    @shop.service.step
    async def charge() -> None:
        raise WiringFault("the API key is wrong")

    return charge


@pytest.mark.parametrize("is_blocking", [False, True])
@on_virtual_time
async def test_uncaught_failure_rolls_back_without_a_marker(shop, charge, is_blocking):
    async def flow(saga: RunningSaga, item: Item) -> None:
        with suppress(StepRejected):
            await saga.pivot(charge())

    def blocking_flow(saga: SyncRunningSaga, item: Item) -> None:
        with suppress(StepRejected):
            saga.pivot(charge())

    async with shop.started(shop.saga()(blocking_flow if is_blocking else flow)) as handle:
        assert isinstance(await shop.end(handle), Compensated)
        assert "amends_given_up" not in str(await handle.get())


@on_virtual_time
async def test_replay_takes_the_same_except_block(shop, charge):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for _ in range(2):
            try:
                await saga.pivot(charge())
            except StepRejected:
                await saga.call("declined", shop.do("declined"))
            except StepGivenUp:
                await saga.call("outage", shop.do("outage"))
            await saga.sleep("replay", MINUTE)

    assert await shop.fault(flow) is None
    assert shop.log == ["outage", "outage"]


@on_virtual_time
async def test_client_driven_saga_tells_an_outage_from_a_decline(shop, charge):
    async with Rehearsal({"shop": [shop.service]}) as rehearsal, rehearsal.client.open("s") as saga:
        with pytest.raises(StepRejected):
            await saga.call("seat", shop.do("seat", is_refused=True))
        with pytest.raises(StepGivenUp) as raised:
            await saga.call("charge", charge(), compensation=False)

    assert not isinstance(raised.value, StepRejected)

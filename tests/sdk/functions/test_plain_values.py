"""A start by name and an operator's resolution take the values that a function's own code uses."""

import pytest

from amends import DefinitionError, Retry, RunningSaga
from amends.testing import OperatorRequiredError, Rehearsal
from amends.v1.saga_pb2 import RESOLUTION_HAPPENED
from tests.sdk.functions.shop import Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

RESULTS = [(None, None), (int, 0), (list[str], ["a"]), (Item, Item()), (str | None, "a"), (str | None, None)]


@pytest.mark.parametrize("parked", ["step", "function"])
@pytest.mark.parametrize(("result_type", "result"), RESULTS)
@on_virtual_time
async def test_resolution_takes_the_plain_result(shop, parked, result_type, result):
    @shop.service.step(retry=Retry(maximum_attempts=1))
    async def charge() -> result_type:
        raise ConnectionError

    @shop.saga()
    async def buy(saga: RunningSaga, item: Item) -> result_type:
        if parked == "function":
            raise KeyError
        return await saga.pivot(charge())

    async with shop.started(buy) as handle:
        with pytest.raises(OperatorRequiredError) as raised:
            await shop.end(handle)
        (letter,) = raised.value.saga.dead_letters

        await shop.rehearsal.resolve(letter.dead_letter_id, RESOLUTION_HAPPENED, response=result)

        assert await handle.result() == result


@on_virtual_time
async def test_start_by_name_takes_the_call_of_that_saga(shop):
    @shop.saga()
    async def buy(saga: RunningSaga, sku: str, count: int = 1) -> str:
        return f"{count} {sku}"

    async with Rehearsal({"shop": [shop.service]}) as rehearsal:
        end = await rehearsal.client.run("buy", buy("tea", count=2), output=str)
        assert end.output == "2 tea"

        with pytest.raises(DefinitionError, match="another saga"):
            await rehearsal.client.start("sell", buy("tea"))

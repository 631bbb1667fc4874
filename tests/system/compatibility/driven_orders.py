"""A client for any SDK with `client.open`. It commits some orders and rolls one back."""

import asyncio
import sys

from amends import ParticipantServer, SagaClient
from tests.support.client.orders import STEPS, Item, Store, place_order, take


async def main(address):
    store = Store()
    server = ParticipantServer("store", coordinator=address, stop_grace_s=0)
    server.add(store.service)
    async with server, SagaClient(address) as client:
        await server.announced()
        for turn in "ab":
            ids = [f"{turn}{number}" for number in range(4)]
            await asyncio.gather(*(place_order(client, store, saga_id) for saga_id in ids))
            assert all(store.names(saga_id) == sorted(STEPS) for saga_id in ids)
        async with client.open("aborted") as saga:
            await saga.call("reserve", take, Item("reserve"))
            await saga.abort()
        assert store.names("aborted") == []
    sys.stdout.write("done")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

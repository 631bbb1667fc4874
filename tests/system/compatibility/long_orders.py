"""A client of the application in `tests.support.restores`."""

from amends import SagaClient
from tests.support.restores.application import declared_provision, provision
from tests.support.restores.half_done import create_and_fill, provision_in_savepoint
from tests.support.restores.instance import Order

SAGAS = {saga.name: saga for saga in (declared_provision, provision, create_and_fill, provision_in_savepoint)}


async def start_orders(address, orders):
    """Start a saga for each saga id in `orders`, which gives the saga's name and the fields of its `Order`."""
    async with SagaClient(address) as client:
        for saga_id, (name, fields) in orders.items():
            await client.start(SAGAS[name], Order(**fields), saga_id=saga_id)


async def abort_order(address, saga_id):
    async with SagaClient(address) as client:
        await client.abort(saga_id, "the customer cancelled")

"""An order saga whose payment provider can be down."""

from dataclasses import dataclass, field

from amends import Compensated, Rejected, Saga, Service, current_step


@dataclass
class Order:
    account: str
    amount: int = 1


@dataclass
class Go:
    pass


@dataclass
class Provider:
    is_down: bool = True
    charged: list[str] = field(default_factory=list)


provider = Provider()
shop = Service("reruns.Shop", barrier=False)


@shop.step
async def reserve(order: Order) -> None:
    pass


@reserve.compensate
async def release(order: Order, response: None) -> None:
    pass


@shop.step
async def charge(order: Order) -> None:
    if order.amount < 0:
        raise Rejected("the card is declined", reason="DECLINED")
    if provider.is_down:
        raise Rejected("the provider is down", reason="PROVIDER_DOWN")
    provider.charged.append(current_step().saga_id)


def order_saga(name="order", *, kind=Order, first=lambda saga: None):
    """Build the saga. `first` adds steps before the usual ones."""
    saga = Saga(name, input=kind)
    first(saga)
    order = Order(saga.input.account, saga.input.amount)
    saga.step("reserve", reserve(order))
    saga.pivot("charge", charge(order))
    return saga


ORDER = order_saga()


async def roll_back(client, *saga_ids, saga=ORDER, order=None, **options):
    for saga_id in saga_ids:
        handle = await client.start(saga, order or Order("a"), saga_id=saga_id, **options)
        assert isinstance(await handle.wait(), Compensated)

"""An order saga whose payment provider can be down."""

from dataclasses import dataclass, field
from datetime import timedelta

from amends import Compensated, Rejected, Retry, Saga, Service, TryLater, current_step
from tests.support.waiting import eventually

BRIEFLY = Retry(total_timeout=timedelta(milliseconds=50), maximum_attempts=1)


@dataclass
class Order:
    account: str
    amount: int = 1


@dataclass
class Go:
    pass


@dataclass
class Provider:
    """A call whose step is in `paused` waits, and adds its step to `waiting`."""

    is_down: bool = True
    is_unreachable: bool = False
    answers_503: bool = False
    charged: list[str] = field(default_factory=list)
    paused: set[str] = field(default_factory=set)
    waiting: set[str] = field(default_factory=set)

    def reset(self):
        self.__init__()

    def recover(self):
        self.is_down = self.is_unreachable = self.answers_503 = False

    async def admit(self, name):
        if name in self.paused:
            self.waiting.add(name)
            await eventually(lambda: name not in self.paused, what=f"{name} may go on")


provider = Provider()
shop = Service("reruns.Shop", barrier=False)


@shop.step
async def quote(order: Order) -> None:
    if provider.is_unreachable:
        raise TimeoutError


@shop.step
async def reserve(order: Order) -> None:
    await provider.admit("reserve")
    if provider.is_unreachable:
        raise TryLater("the provider is unreachable")
    if provider.answers_503:
        raise ConnectionError("503")
    if order.amount == 0:
        current_step().abort_saga("nothing to pay")


@reserve.compensate
async def release(order: Order, response: None) -> None:
    await provider.admit("release")


@shop.step
async def charge(order: Order) -> None:
    await provider.admit("charge")
    if order.amount < 0:
        raise Rejected("the card is declined", reason="DECLINED")
    if provider.is_down:
        raise Rejected("the provider is down", reason="PROVIDER_DOWN")
    provider.charged.append(current_step().saga_id)


def order_saga(name="order", *, kind=Order, first=lambda saga: None, retry=None, **options):
    """Build the saga. `first` adds steps before the usual ones."""
    saga = Saga(name, input=kind, **options)
    first(saga)
    order = Order(saga.input.account, saga.input.amount)
    saga.step("reserve", reserve(order), retry=retry)
    saga.pivot("charge", charge(order))
    return saga


ORDER = order_saga()
IMPATIENT = order_saga(first=lambda saga: saga.read_only("quote", quote(saga.input), retry=BRIEFLY), retry=BRIEFLY)


async def roll_back(client, *saga_ids, saga=ORDER, order=None, **options):
    for saga_id in saga_ids:
        handle = await client.start(saga, order or Order("a"), saga_id=saga_id, **options)
        assert isinstance(await handle.wait(), Compensated)

"""`python -m benchmarks.burst URL ORDERS failing|healthy` runs `benchmarks.peers.burst` on an embedded coordinator."""

import sys
from datetime import timedelta

from amends import RunningSaga, Service, embedded_sync
from benchmarks.peers import burst
from benchmarks.transactions import check_committed

DAY = timedelta(days=1)

shop = Service("burst.Shop", barrier=False)


@shop.step
def charge(number: int, fails: bool) -> None:
    burst.call_vendor(number, fails=fails)


@shop.step
def greet(name: str) -> None:
    pass


@shop.saga(timeout=DAY)
async def checkout(saga: RunningSaga, number: int, fails: bool) -> None:
    await saga.pivot(charge(number, fails))


@shop.saga(timeout=DAY)
async def sign_up(saga: RunningSaga, name: str) -> None:
    await saga.pivot(greet(name))


def main(url: str, orders: str, kind: str) -> None:
    with embedded_sync(url, services=[shop]) as client:
        burst.measure(
            start_order=lambda number: client.start(checkout(number, kind == "failing")),
            run_unrelated=lambda: check_committed(client.run(sign_up("Ada"))),
            orders=int(orders),
        )


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Twenty right programs, in the styles of Temporal's and DBOS's users.

Each takes a saga and a shop, whose methods build the calls. `test_orders.py` runs them as sagas and on plain asyncio.
"""

import asyncio
from contextlib import suppress
from datetime import timedelta

from amends import Rejected, StepFailed, StepRejected

MINUTE = timedelta(minutes=1)
SKUS = ("tea", "cup", "pot")
CARRIERS = {"dhl": 1, "ups": 3, "gls": 5}
"""How many seconds each carrier takes to answer."""
PROGRAMS = []


class OutOfStockError(Exception):
    pass


def program(*paths):
    """List a program, with the names that are rejected on each of its paths. On a further path, none is."""

    def register(function):
        PROGRAMS.append((function, ["", *paths]))
        return function

    return register


async def pay_and_ship(saga, shop):
    await saga.pivot(shop.do("pay"))
    await saga.sleep("packing", MINUTE)
    await saga.retriable(shop.do("ship"))


@program("cup")
async def reserve_in_parallel(saga, shop):
    held = await asyncio.gather(*(saga.call(shop.hold(sku)) for sku in SKUS))
    await pay_and_ship(saga, shop)
    return held


@program("cup", "tea cup pot")
async def sell_what_is_in_stock(saga, shop):
    results = await asyncio.gather(*(saga.call(shop.hold(sku)) for sku in SKUS), return_exceptions=True)
    held = [result for result in results if not isinstance(result, Exception)]
    if not held:
        return "nothing to sell"
    await pay_and_ship(saga, shop)
    return held


@program("cup")
async def report_the_skipped_lines(saga, shop):
    async def reserve(sku):
        try:
            return await saga.call(shop.hold(sku))
        except StepRejected as error:
            raise Rejected("sold out", reason=f"NO_{sku.upper()}") from error

    results = await asyncio.gather(*map(reserve, SKUS), return_exceptions=True)
    skipped = [result for result in results if isinstance(result, Rejected)]
    for rejection in skipped:
        rejection.dismiss()
    await pay_and_ship(saga, shop)
    return [rejection.reason for rejection in skipped]


@program("cup")
async def filter_an_own_exception(saga, shop):
    async def reserve(sku):
        try:
            return await saga.call(shop.hold(sku))
        except StepRejected as error:
            raise OutOfStockError(sku) from error

    results = await asyncio.gather(*map(reserve, SKUS), return_exceptions=True)
    held = [result for result in results if not isinstance(result, OutOfStockError)]
    await pay_and_ship(saga, shop)
    return held


@program("dhl", "ups", "ups gls")
async def take_the_first_quote(saga, shop):
    tasks = [asyncio.create_task(saga.call(shop.ask(*carrier))) for carrier in CARRIERS.items()]
    async for task in asyncio.as_completed(tasks):
        if task.exception() is None:
            carrier = task.result()
            break
    await pay_and_ship(saga, shop)
    return carrier


@program("dhl")
async def collect_quotes_as_they_come(saga, shop):
    carriers = []
    for answer in asyncio.as_completed([saga.call(shop.ask(*carrier)) for carrier in CARRIERS.items()]):
        with suppress(StepFailed):
            carriers.append(await answer)
    await pay_and_ship(saga, shop)
    return carriers


@program("discount")
async def give_up_on_a_slow_discount(saga, shop):
    discount = asyncio.create_task(saga.call(shop.ask("discount", 4)))
    timer = asyncio.create_task(saga.sleep("patience", timedelta(seconds=2)))
    done, _ = await asyncio.wait([discount, timer], return_when=asyncio.FIRST_COMPLETED)
    await pay_and_ship(saga, shop)
    return discount.result() if discount in done else "full price"


@program("replica")
async def hedge_a_read_after_the_payment(saga, shop):
    await saga.pivot(shop.do("pay"))
    tasks = [asyncio.create_task(saga.call(shop.ask(*source))) for source in [("primary", 1), ("replica", 3)]]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    await saga.sleep("packing", MINUTE)
    await saga.retriable(shop.do("ship"))
    return done.pop().result()


@program("tea_0", "tea_0 tea_1 tea_2")
async def retry_with_backoff(saga, shop):
    for attempt in range(3):
        try:
            await saga.call(shop.hold(f"tea_{attempt}"))
            break
        except StepRejected:
            await saga.sleep("backoff", 2**attempt * MINUTE)
    else:
        raise Rejected("still sold out")
    await pay_and_ship(saga, shop)
    return attempt


@program("tea", "tea cup")
async def retry_through_a_helper(saga, shop):
    async def first_success(*factories):
        for factory in factories[:-1]:
            with suppress(StepFailed):
                return await factory()
        return await factories[-1]()

    held = await first_success(lambda: saga.call(shop.hold("tea")), lambda: saga.call(shop.hold("cup")))
    await pay_and_ship(saga, shop)
    return held


@program("card")
async def fall_back_to_another_payment(saga, shop):
    for method in ("card", "pay"):
        with suppress(StepRejected):
            paid = await saga.pivot(shop.do(method))
            break
    await saga.retriable(shop.do("ship"))
    return paid


@program("cup")
async def limit_the_concurrency(saga, shop):
    slots = asyncio.Semaphore(2)

    async def limited(work):
        async with slots:
            return await work

    results = await asyncio.gather(*(limited(saga.call(shop.hold(sku))) for sku in SKUS), return_exceptions=True)
    await pay_and_ship(saga, shop)
    return [result for result in results if isinstance(result, str)]


@program("cup")
async def work_through_a_queue(saga, shop):
    queue = asyncio.Queue()
    held = []

    async def work():
        while not queue.empty():
            with suppress(StepRejected):
                held.append(await saga.call(shop.hold(queue.get_nowait())))

    for sku in SKUS:
        queue.put_nowait(sku)
    async with asyncio.TaskGroup() as group:
        group.create_task(work())
        group.create_task(work())
    await pay_and_ship(saga, shop)
    return sorted(held)


@program("fraud")
async def screen_in_the_background(saga, shop):
    screening = asyncio.create_task(saga.call(shop.ask("fraud", 3)))
    await saga.call(shop.hold("tea"))
    try:
        await screening
    except StepRejected:
        raise Rejected("the order looks fraudulent") from None
    await pay_and_ship(saga, shop)
    return "screened"


@program("eligible")
async def return_early(saga, shop):
    rate = asyncio.create_task(saga.call(shop.ask("rate", 3)))
    try:
        await saga.call(shop.ask("eligible", 1))
    except StepRejected:
        rate.cancel()
        return "not eligible"
    await pay_and_ship(saga, shop)
    return await rate


@program("sms", "sms mail")
async def notify_as_well_as_possible(saga, shop):
    async def notify(channel, seconds):
        try:
            await saga.call(shop.ask(channel, seconds))
        except StepFailed as error:
            raise ConnectionError(channel) from error

    try:
        await asyncio.gather(notify("sms", 1), notify("mail", 2))
        note = "notified"
    except ConnectionError as error:
        note = f"no {error}"
    await pay_and_ship(saga, shop)
    return note


@program("gift")
async def add_extras_after_the_payment(saga, shop):
    await saga.pivot(shop.do("pay"))
    extras = [saga.try_call(shop.hold(name)) for name in ("gift", "card")]
    results = await asyncio.gather(*extras, return_exceptions=True)
    await saga.sleep("packing", MINUTE)
    await saga.retriable(shop.do("ship"))
    return [isinstance(result, StepFailed) for result in results]


@program()
async def pick_from_a_table(saga, shop):
    payments = {"now": shop.do("pay"), "later": shop.hold("invoice")}
    await saga.pivot(payments["now"])
    return await saga.retriable(shop.do("ship"))


@program()
async def plan_the_steps_first(saga, shop):
    follow_ups = [shop.do("ship"), shop.do("mail")]
    await saga.pivot(shop.do("pay"))
    return [await saga.retriable(call) for call in follow_ups]


@program("tea")
async def remind_until_it_is_shipped(saga, shop):
    async def remind():
        while True:
            await saga.sleep("pause", timedelta(seconds=25))
            await saga.call(shop.ask("reminder", 1))

    await saga.call(shop.hold("tea"))
    await saga.pivot(shop.do("pay"))
    reminders = asyncio.create_task(remind())
    try:
        await saga.sleep("packing", MINUTE)
        return await saga.retriable(shop.do("ship"))
    finally:
        reminders.cancel()

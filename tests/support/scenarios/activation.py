"""A saga function with one of everything that an operator must be able to read: it activates a SIM card."""

import asyncio
from contextlib import suppress
from datetime import timedelta

from amends import Rejected, Retry, RunningSaga, Service, Signal, StepFailed
from tests.support.scenarios.billing import MARKUP

MOMENT = timedelta(milliseconds=20)
BRIEFLY = Retry(maximum_delay=timedelta(seconds=0.1), total_timeout=timedelta(seconds=0.3))
REMINDER_COUNT = 12

carrier = Service("activation.Carrier", barrier=False)
absent = Service("activation.absent.Survey", barrier=False)
bugs = []
"""Each entry fails one run."""

change_plan = Signal("change_plan", str, reply=int)
inserted = Signal("inserted")
cancel = Signal("cancel")
close = Signal("close")


@carrier.step
async def reserve(item: str) -> None:
    if item == "gold number":
        raise Rejected(MARKUP, reason="TAKEN")


@reserve.compensate
async def release(item: str) -> None:
    pass


@carrier.step
async def charge(cents: int) -> None:
    pass


@carrier.step(compensation=False)
async def send(text: str) -> None:
    pass


@absent.step(compensation=False)
async def survey() -> None:
    pass


@carrier.saga(timeout=timedelta(days=1), signals=[change_plan, inserted, cancel, close])
async def activate(saga: RunningSaga, *, is_cancelled: bool = False) -> None:
    cancellation = asyncio.create_task(saga.receive(cancel))
    await saga.call(reserve("number"))

    with suppress(StepFailed):
        async with saga.savepoint():
            await saga.call("extra", reserve("second card"))
            await saga.call("gold", reserve("gold number"))

    with suppress(StepFailed):
        await saga.try_call(survey(), retry=BRIEFLY)

    if is_cancelled:
        raise Rejected("the customer has left", reason="LEFT")

    await saga.pivot(charge(900))
    cancellation.cancel()

    for turn in range(REMINDER_COUNT * 2):
        await saga.sleep("pause", MOMENT)
        await saga.call("dunning" if turn == REMINDER_COUNT else "remind", send("insert your card"))
    if bugs:
        raise KeyError(bugs.pop())

    saga.patched("plan_changes")
    while change_plan.matches(event := await saga.receive(change_plan, inserted)):
        if event.value == "small":
            await saga.reply(event, 500)
        else:
            await saga.refuse(event, MARKUP, reason="NO_SUCH_PLAN")
    await saga.receive(close)

"""The fault matrix sends typed signals, and a `Webhook` may ask questions."""

from contextlib import nullcontext, suppress
from datetime import timedelta
from itertools import count

import pytest

from amends import (
    Committed,
    Compensated,
    NoReplyError,
    Rejected,
    Service,
    Signal,
    SignalRefusedError,
    SyncRunningSaga,
)
from amends.testing import FaultMatrix, Scenario, Webhook

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]

desk = Service("questions.Desk", barrier=False)
extend = Signal("extend", int, reply=int)
cancel = Signal("cancel", str | None, reply=None)
returned = Signal("returned")


@desk.step
async def bill(days: list[int]) -> list[int]:
    return days


@desk.saga(timeout=timedelta(days=30), signals=[extend, cancel, returned])
def rent(saga: SyncRunningSaga) -> list[int]:
    days = []
    while (event := saga.receive(returned, extend, cancel, timeout=timedelta(days=1))) in (extend, cancel):
        if event == cancel:
            saga.reply(event)
            raise Rejected("cancelled")
        if event.value > 7:
            saga.refuse(event, "at most a week")
        else:
            days.append(event.value)
            saga.reply(event, sum(days))
    return saga.retriable(bill(days))


class World:
    def __init__(self, outputs):
        self.outputs = outputs
        self.ids = count()

    def participants(self):
        return {"desk": [desk]}

    def check(self, end):
        if isinstance(end, Committed):
            self.outputs.append(end.output)
            assert len(end.output) <= 2, "an extension counts twice"


def view(client, world, saga_id, days):
    with suppress(SignalRefusedError, NoReplyError):
        client.ask(saga_id, extend, days, event_id=str(days))


async def view_with_new_ids(client, world, saga_id, days):
    with suppress(NoReplyError):
        await client.ask(saga_id, extend, days, event_id=str(next(world.ids)))


def matrix_of(extensions, outputs):
    return FaultMatrix(
        rent,
        input=rent(),
        world=lambda: nullcontext(World(outputs)),
        signals={extend: extensions, returned: None},
        scenarios=[Scenario("cancelled", expect=Compensated, signals={extend: 1, cancel: None})],
    )


EXTENSIONS = {
    "values": ([3, 9, 3], [3, 3]),
    "webhooks": ([Webhook(view, 3), Webhook(view, 2)], [3, 2]),
    "events": (Webhook(view, 3, 9, 2), [3, 2]),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("form", EXTENSIONS)
def test_receive_gets_the_signals_in_their_order(form):
    extensions, days = EXTENSIONS[form]
    outputs = []
    result = matrix_of(extensions, outputs).run("rent/extend-1/signal/killed-while-waiting")
    assert result.consistent, result.report()
    assert result.met
    assert outputs[-1] == days


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
@pytest.mark.parametrize("form", EXTENSIONS)
def test_correct_function_passes_every_fault_of_its_signals(form):
    extensions, _ = EXTENSIONS[form]
    matrix = matrix_of(extensions, [])
    assert not any("__reply" in case.name for case in matrix.cases())

    results = [matrix.run(case) for case in matrix.cases() if case.call == "signal"]
    assert {result.case.name: result.findings for result in results if result.findings} == {}


def test_view_that_makes_a_new_event_id_for_each_attempt_fails():
    matrix = matrix_of(Webhook(view_with_new_ids, 3, 2), [])
    assert "counts twice" in matrix.run("rent/extend-1/signal/signal-reply-lost").report()

"""The fault matrix of a parent covers its descendants and handlers."""

from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from amends import Committed, Compensated, DefinitionError, Saga
from amends.testing import FaultMatrix, Scenario
from amends_coordinator.core import children
from amends_coordinator.engine import starter
from tests.system.sagas.children.depot import (
    BRIEF,
    MINUTE,
    OSLO,
    ROME,
    TWO_PARCELS,
    Delivery,
    Depot,
    Order,
    Parcel,
    Shipped,
    notice,
    order,
    parcel_return,
    shipment,
    world,
)

SIGNALS = {"shipment.delivered": Delivery()}
BOTH = ("booked Oslo", "booked Rome")

# Every other place for a child: below a child, as the pivot, after it, detached, and after a rollback.
last_leg = Saga("last-leg", input=Parcel, timeout=10 * MINUTE)
last_leg.step("ship", shipment(last_leg.input), compensation=Depot.collect, compensation_retry=BRIEF)
journey = Saga("journey", input=Order, timeout=30 * MINUTE)
journey.step("book", Depot.book(ROME), compensation_retry=BRIEF)
journey.pivot("leg", last_leg(journey.input.first))
journey.retriable("notice", notice(OSLO))
journey.retriable("later", notice.detached(ROME))
journey.on_compensated("sorry", notice(Parcel("nobody")))
journey.on_dead_letter(Depot.page, retry=BRIEF)

express = Saga("express", input=Parcel, output=Shipped, timeout=5 * MINUTE)
sent = express.pivot("book", Depot.book(express.input))
express.output(Shipped)(city=express.input.city, tracking=sent.response.tracking)
rush = Saga("rush", input=Parcel, timeout=10 * MINUTE)
rush.step("express", express(rush.input), compensation=parcel_return)
rush.read_only("inspect", Depot.inspect(rush.input))

ORDER = FaultMatrix(
    order,
    input=TWO_PARCELS,
    world=world(BOTH),
    signals=SIGNALS,
    scenarios=[Scenario("no-route", expect=Compensated, input=Order(OSLO, [Parcel("Atlantis")]))],
)
JOURNEY = FaultMatrix(
    journey, input=TWO_PARCELS, world=world((*BOTH, "told Oslo", "told Rome"), ["told nobody"]), signals=SIGNALS
)
RUSH = FaultMatrix(rush, input=OSLO, world=world(["booked Oslo"]))


@dataclass
class Reminder:
    due: datetime
    pause: timedelta


reminder = Saga("reminder", input=Reminder, timeout=10 * MINUTE)
reminder.sleep("due", until=reminder.input.due)
reminder.sleep("pause", reminder.input.pause)
reminder.pivot("tell", Depot.tell(OSLO))


@pytest.mark.parametrize("minutes", [2, -2], ids=["future", "past"])
def test_sleeps_from_data_have_cases(minutes):
    given = Reminder(datetime(2100, 1, 1, tzinfo=UTC) + minutes * MINUTE, minutes * MINUTE)
    matrix = FaultMatrix(reminder, input=given, world=world(["told Oslo"]))
    results = [matrix.run(case) for case in matrix.cases() if case.call == "sleep"]
    assert not [result.report() for result in results if not result.consistent]
    assert [result.met for result in results] == [minutes > 0] * 4


async def book_with_handler(client, _world):
    async with client.open("s", on_dead_letter=Depot.page) as saga:
        await saga.call("book", Depot.book(OSLO))


PROGRAM = FaultMatrix.client_driven(book_with_handler, world=world(["booked Oslo"]))


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("matrix", [ORDER, JOURNEY, RUSH, PROGRAM], ids=lambda matrix: matrix.saga.name)
def test_correct_code_passes_every_case(matrix):
    results = [matrix.run(case) for case in matrix.cases()]
    assert not [result.report() for result in results if not result.consistent]
    calls = {(result.case.step, result.case.call) for result in results if not result.case.scenario}
    unmet = calls - {(result.case.step, result.case.call) for result in results if result.met}
    assert unmet <= {("leg~ship", "compensation")}, "only an abort could undo it, and it is below the pivot"


@pytest.mark.parametrize(
    ("name", "end"),
    [
        ("ship.0/action/killed-after-intent", "COMMITTED"),
        ("ship.0~book/action/reply-lost", "COMMITTED"),
        ("ship.0~book/compensation/refused-until-parked", "COMPENSATED"),
        ("ship.0~delivered/signal/signal-late", "COMPENSATED"),
        ("ship.0~dead-letter~on_dead_letter/action/reply-lost", "COMPENSATED"),
        ("ship.0-undo~collect/action/killed-after-effect", "COMPENSATED"),
        ("ship.0/compensation/refused-until-parked", "COMPENSATED"),
        ("dead-letter~on_dead_letter/action/refused-until-parked", "COMPENSATED"),
    ],
)
def test_a_fault_reaches_its_saga(name, end):
    result = ORDER.run(f"order/{name}")
    assert result.met, result.report()
    assert result.consistent, result.report()
    assert result.end.startswith(end)


def test_a_child_must_call_the_handler_that_it_inherits(monkeypatch):
    inner = Saga("inner", input=Parcel)
    inner.retriable("tell", Depot.tell(inner.input), retry=BRIEF)
    outer = Saga("outer", input=Parcel)
    outer.retriable("inner", inner(outer.input))
    outer.on_dead_letter(Depot.page)
    matrix = FaultMatrix(outer, input=OSLO, world=world(["told Oslo"]))
    case = "outer/inner~tell/action/refused-until-parked"
    assert matrix.run(case).consistent
    monkeypatch.setattr(starter, "with_links", lambda saga, parent, *_: children.with_links(saga, parent))
    assert any(each.endswith("~inner has 1 dead letters and sent 0 notices") for each in matrix.run(case).findings)


def test_a_bug_in_a_child_fails_the_parents_case():
    class Forgetful(Depot):
        async def collect(self, shipped):
            self.counts[f"booked {shipped.city}"] -= 1

    @asynccontextmanager
    async def forgetful():
        yield Forgetful(BOTH)

    matrix = FaultMatrix(order, input=TWO_PARCELS, world=forgetful, signals=SIGNALS)
    assert matrix.run("order/no-fault").consistent
    (finding,) = matrix.run("order/ship.0-undo~collect/action/reply-lost").findings
    assert finding.startswith("World.check")


def test_the_signals_of_children_are_required():
    with pytest.raises(DefinitionError, match=r"\['shipment\.delivered'\]"):
        FaultMatrix(order, input=TWO_PARCELS, world=world(BOTH), signals={"delivered": Delivery()})


@pytest.mark.slow
def test_parents_run_concurrently():
    class Shared(Depot):
        async def check_all(self, ends):
            assert self.counts["booked Oslo"] == sum(isinstance(end, Committed) for end in ends)

    @asynccontextmanager
    async def shared():
        yield Shared()

    matrix = FaultMatrix.concurrent(order, inputs=[Order(OSLO, [OSLO])] * 2, world=shared, signals=SIGNALS)
    results = [matrix.run(case) for case in matrix.cases() if "replicas" not in case.name]
    assert not [result.report() for result in results if not (result.consistent and result.met)]

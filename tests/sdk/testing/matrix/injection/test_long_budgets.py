"""A case skips most retries of a failing call, and still reaches the call's limit at the right time."""

from contextlib import nullcontext
from datetime import timedelta

import pytest
from google.protobuf.empty_pb2 import Empty

from amends import Retry, RunningSaga, Saga, Service
from amends.testing import FaultMatrix, monotonic

pytestmark = pytest.mark.slow

SECOND = timedelta(seconds=1)
DAY = timedelta(days=1)
DAY_S = DAY.total_seconds()


class Vendor:
    """A world that records when each request arrives."""

    def __init__(self, retry, *, form="declared", down_s=0.0):
        self.service = Service("budgets.Vendor", barrier=False)
        self.times_s = []

        @self.service.step(retry=retry)
        async def book(name: str) -> None:
            self.times_s.append(monotonic())
            if self.elapsed_s < down_s:
                raise ConnectionError

        @book.compensate
        async def cancel(name: str) -> None:
            self.times_s.append(monotonic())

        @self.service.saga(timeout=30 * DAY)
        async def trip(saga: RunningSaga, name: str) -> None:
            await saga.call(book(name), compensation_retry=retry)

        async def program(client, world):
            async with client.open("trip", saga_timeout=30 * DAY) as saga:
                await saga.call("book", book("Oslo"))

        self.book = book
        declared = Saga("trip", input=Empty, timeout=30 * DAY)
        declared.step("book", book("Oslo"), compensation_retry=retry)
        if form == "function":
            self.matrix = FaultMatrix(trip("Oslo"), world=self.opened)
        elif form == "program":
            self.matrix = FaultMatrix.client_driven(program, world=self.opened, name="trip")
        else:
            self.matrix = FaultMatrix(declared, input=Empty(), world=self.opened)

    @property
    def elapsed_s(self):
        return self.times_s[-1] - self.times_s[0]

    def opened(self):
        self.times_s.clear()
        return nullcontext(self)

    def participants(self):
        return {"vendor": [self.service]}

    async def check(self, end):
        """The tests check the attempts instead."""

    def run(self, case):
        result = self.matrix.run(f"trip/{case}")
        assert result.met
        assert result.consistent, result.report()
        return result


@pytest.mark.parametrize("form", ["declared", "function"])
@pytest.mark.parametrize("case", ["book/action/reply-always-lost", "book/compensation/reply-lost-until-parked"])
@pytest.mark.parametrize(
    "retry", [Retry(total_timeout=20 * DAY), Retry(total_timeout=DAY, initial_delay=SECOND, maximum_delay=SECOND)]
)
def test_long_budget_is_spent_in_few_attempts(form, case, retry):
    vendor = Vendor(retry, form=form)

    result = vendor.run(case)

    assert result.timeline.count("call    ") < 40
    assert vendor.elapsed_s == pytest.approx(retry.total_timeout.total_seconds(), rel=0.01)


def test_skipped_attempts_count_towards_maximum_attempts():
    vendor = Vendor(Retry(total_timeout=DAY, maximum_delay=SECOND, maximum_attempts=10_000))

    vendor.run("book/action/reply-always-lost")

    assert len(vendor.times_s) < 20
    assert 5_000 < vendor.elapsed_s < 10_000


@pytest.mark.parametrize(
    "case", ["action/down-until-timeout", "action/timeout-during", "compensation/refused-until-parked"]
)
def test_outages_and_refusals_take_few_attempts(case):
    vendor = Vendor(Retry(total_timeout=30 * DAY, maximum_refusal_count=10_000))

    result = vendor.run(f"book/{case}")

    assert result.end.startswith("COMPENSATED")
    assert result.timeline.count("call    ") < 60


def test_handler_that_fails_by_itself_can_recover_late_in_its_budget():
    vendor = Vendor(Retry(total_timeout=DAY), down_s=0.95 * DAY_S)

    result = vendor.run("no-fault")

    assert result.end == "COMMITTED"
    assert len(vendor.times_s) < 130


@pytest.mark.exhaustive
def test_heartbeats_that_end_a_skip_do_not_spend_the_budget():
    vendor = Vendor(Retry(total_timeout=400 * SECOND, maximum_delay=SECOND), form="program", down_s=300)

    assert vendor.run("no-fault").end == "COMMITTED"


@pytest.mark.parametrize("fault", ["reply-lost-until-parked", "request-lost-until-parked"])
def test_compensations_that_share_an_outage_may_be_overtaken(fault):
    """S5 lets the refund go ahead of every cancellation once one of them has spent its budget."""
    vendor = Vendor(Retry())

    @vendor.service.step
    async def pay(name: str) -> None: ...

    @pay.compensate
    async def refund(name: str) -> None: ...

    @vendor.service.saga(timeout=DAY)
    async def tour(saga: RunningSaga, name: str) -> None:
        await saga.call(pay(name))
        for city in ("Oslo", "Bergen", "Bodo"):
            await saga.call(city.lower(), vendor.book(city))

    result = FaultMatrix(tour("Norway"), world=vendor.opened).run(f"tour/bodo/compensation/{fault}")

    assert result.met
    assert result.consistent, result.report()

"""Small sagas whose rehearsals warn."""

from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from amends import Committed, Saga, Service
from amends.testing import FaultMatrix

desk = Service("warnings.Desk", barrier=False)
other = Service("warnings.Other", barrier=False)


@dataclass
class Visit:
    is_urgent: bool = False
    time: datetime = datetime(2030, 1, 1, tzinfo=UTC)


@desk.step
async def greet(visit: Visit) -> None:
    del visit


def visit(add=lambda _: None, **options):
    saga = Saga("visit", input=Visit, **options)
    saga.retriable("greet", greet(saga.input))
    add(saga)
    return saga


class World:
    def participants(self):
        return {"a": [desk]}

    def check(self, end):
        assert isinstance(end, Committed)

    def check_all(self, ends):
        assert len(ends) == 2


SLEEPER = visit(lambda saga: saga.sleep("rest", until=saga.input.time), timeout=timedelta(minutes=2))
ALONE = FaultMatrix(SLEEPER, input=Visit(), world=lambda: nullcontext(World()))
TOGETHER = FaultMatrix.concurrent(SLEEPER, inputs=[Visit(), Visit()], world=lambda: nullcontext(World()))

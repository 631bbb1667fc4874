"""A definition warns if it stores the result of a default factory that reads a variable."""

from dataclasses import dataclass, field, make_dataclass
from datetime import date, timedelta
from decimal import Decimal
from itertools import count
from types import ModuleType, SimpleNamespace

import pytest
from pydantic import BaseModel, Field

from amends import Saga, Service, nested
from amends.testing import Rehearsal, run

pytestmark = pytest.mark.unit

DAY = date(2030, 1, 1)
books = SimpleNamespace(day=DAY, days=[DAY])
calendar = ModuleType("calendar")
calendar.day = DAY
calendar.days = [DAY]
numbers = count()


@dataclass
class Order:
    text: str
    day: date


@dataclass
class Note:
    text: str
    day: date = field(default_factory=lambda: books.day)


@dataclass
class Envelope:
    note: Note


class NoteModel(BaseModel):
    text: str
    day: date = Field(default_factory=lambda: books.day)


def step_of(kind):
    async def write(request: kind) -> None: ...

    return Service(f"frozen.Notes{next(numbers)}", barrier=False).step(write)


@pytest.fixture
def warnings_of(caplog):
    def define(kind, call):
        saga = Saga("notes", input=Order)
        saga.retriable("write", call(step_of(kind), saga.input))
        return [each.message for each in caplog.records]

    return define


@pytest.mark.parametrize(
    ("kind", "call"),
    [
        (Note, lambda step, order: step.bind(Note)(text=order.text)),
        (Note, lambda step, order: step(Note(order.text))),
        (Note, lambda step, order: step(Note("literal"))),
        (Envelope, lambda step, order: step.bind(Envelope)(note=nested(Note)(text=order.text))),
        (Envelope, lambda step, order: step.bind(Envelope)(note=Note("literal"))),
        (NoteModel, lambda step, order: step(NoteModel(text="literal"))),
    ],
)
def test_unbound_field_is_named(warnings_of, kind, call):
    (warning,) = warnings_of(kind, call)
    assert "step 'write'" in warning
    assert ".day is not bound" in warning


@pytest.mark.parametrize(
    ("kind", "call"),
    [
        (Note, lambda step, order: step.bind(Note)(text=order.text, day=order.day)),
        (Note, lambda step, order: step.bind(Note)(text=order.text, day=DAY)),
        (Note, lambda step, order: step(Note(order.text, order.day))),
        (Note, lambda step, order: step(Note(order.text, date(1999, 1, 1)))),
        (NoteModel, lambda step, order: step(NoteModel(text="literal", day=DAY))),
        (NoteModel, lambda step, order: step.bind(NoteModel)(text=order.text)),  # The participant runs this factory.
    ],
)
def test_given_field_is_silent(warnings_of, kind, call):
    assert warnings_of(kind, call) == []


@pytest.mark.parametrize(
    ("hint", "factory", "warns"),
    [
        (date, lambda: calendar.day, True),
        (date, lambda: DAY, True),
        (date, lambda: calendar.day + timedelta.resolution, True),
        (list[date], lambda: calendar.days, True),
        (list[date], lambda: [books.day], True),
        (list[str], list, False),
        (list[str], lambda: ["standard"], False),
        (dict[str, int], lambda: {"a": 1}, False),
        (str, str, False),
        (Decimal, lambda: Decimal("0.00"), False),
        (timedelta, lambda: timedelta(days=1), False),
    ],
)
def test_only_a_factory_that_may_read_a_variable_warns(warnings_of, hint, factory, warns):
    kind = make_dataclass(f"Memo{next(numbers)}", [("text", str), ("value", hint, field(default_factory=factory))])
    assert len(warnings_of(kind, lambda step, order: step.bind(kind)(text=order.text))) == warns


@pytest.mark.provokes("frozen-default")
def test_output_warns_and_keeps_the_version_of_an_explicit_value(caplog):
    step = step_of(Order)
    fingerprints = set()
    for fields in ({"day": DAY}, {}):
        assert not caplog.records
        saga = Saga("noted", input=Order, output=Note)
        saga.retriable("write", step(saga.input))
        saga.output(Note)(text=saga.input.text, **fields)
        fingerprints.add(saga.fingerprint())
    assert len(fingerprints) == 1
    assert "Note.day is not bound" in caplog.text


@pytest.mark.virtual_time
def test_client_driven_step_is_silent(caplog):
    step = step_of(Note)

    async def main():
        async with Rehearsal({"notes": [step.service]}) as rehearsal, rehearsal.client.open() as saga:
            await saga.call("write", step(Note("a")), read_only=True)

    run(main)
    assert "is not bound" not in caplog.text

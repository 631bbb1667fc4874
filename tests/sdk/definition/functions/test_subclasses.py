"""An instance of a subclass, or of a class that was defined again, travels as the declared class."""

from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel

from amends import DefinitionError, Saga, WrongMessageError
from amends._definition.payloads import from_message, to_message
from tests.sdk.definition.functions.recording import RecordingService, state

pytestmark = pytest.mark.unit


@dataclass
class Receipt:
    __amends_stable__ = True

    cents: int

    def __post_init__(self):
        self.cents += 1


class ReceiptModel(BaseModel):
    cents: int


class PrintableReceipt(Receipt):
    def text(self):
        return str(self.cents)


@dataclass
class CardReceipt(Receipt):
    brand: str = "visa"


class DebitReceipt(CardReceipt):
    pass


@dataclass
class Archive:
    plain: list[Receipt]
    either: Receipt | CardReceipt


@dataclass
class Payment:
    id: UUID


@dataclass
class NewPayment(Payment):
    id: UUID = field(default_factory=uuid4)


def sent(cls, value):
    return from_message(cls, to_message(cls, value))


@pytest.mark.provokes("subclass-fields-dropped")
@pytest.mark.parametrize("base", [Receipt, ReceiptModel])
def test_pivot_that_returns_a_subclass_runs_once_and_warns_in_each_rehearsal(base, caplog):
    subclass = type("Branded", (base,), {"__annotations__": {"brand": str}})
    result = (dataclass(subclass) if base is Receipt else subclass)(cents=1, brand="visa")
    recorder = RecordingService()
    saga = Saga("pay", input=Payment, output=base)
    paid = saga.pivot("pay", recorder.step("pay", Payment, base, result)(saga.input)).response
    saga.retriable("file", recorder.step("file", base)(paid))
    saga.output(base)(cents=0)

    for _ in range(2):
        assert state(recorder.play(saga, Payment(UUID(int=1)))) == "COMMITTED"
        assert recorder.calls[1:] == [("file", base(cents=1))]
    first, second = (each.message for each in caplog.records if each.name == "amends.definition")
    assert f"Branded is sent as {base.__name__}, without its fields brand" in first
    assert second == first


def test_subclass_without_more_fields_is_no_reason_to_warn(caplog):
    recorder = RecordingService()
    saga = Saga("file", input=Receipt)
    step = recorder.step("file", Receipt)
    saga.read_only("input", step(saga.input))
    saga.read_only("literal", step(PrintableReceipt(1)))
    recorder.play(saga, PrintableReceipt(1))
    assert recorder.calls == [("file", Receipt(1))] * 2
    assert "without its fields" not in caplog.text


def test_union_keeps_the_nearest_declared_class():
    assert sent(Archive, Archive([DebitReceipt(1)], DebitReceipt(1))) == Archive([Receipt(1)], CardReceipt(1))


def test_id_that_a_subclass_generates_is_not_shared_by_sagas():
    saga = Saga("pay", input=Payment)
    with pytest.raises(DefinitionError, match=r"NewPayment\.id is computed on each call"):
        saga.pivot("pay", RecordingService().step("pay", Payment)(NewPayment()))


def test_class_that_a_notebook_defines_again_is_the_same_class():
    def cell(*more):
        size = Enum("SeatSize", "SMALL LARGE")
        row = make_dataclass("SeatRow", [("size", size)])
        return make_dataclass("Seat", [("row", row), *more]), row, size

    old, old_row, old_size = cell()
    new, row, size = cell()
    assert sent(old, new(row(size.LARGE))) == old(old_row(old_size.LARGE))
    with pytest.raises(WrongMessageError, match="Seat was defined again with other fields"):
        sent(old, cell(("price", int))[0](row(size.LARGE), 1))

"""An instance of a subclass is refused. One of a class that was defined again travels as the declared class."""

from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel

from amends import DefinitionError, Saga, WrongMessageError
from amends._payloads import from_message, to_message
from tests.support.definitions.recording import RecordingService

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
def test_subclass_with_more_fields_is_refused(base):
    subclass = type("Branded", (base,), {"__annotations__": {"brand": str}})
    branded = (dataclass(subclass) if base is Receipt else subclass)(cents=1, brand="visa")

    with pytest.raises(WrongMessageError, match=f"arrive as {base.__name__}, without its own fields brand"):
        to_message(base, branded)


def test_subclass_that_only_has_methods_is_refused_in_a_call():
    step = RecordingService().step("file", Receipt)

    with pytest.raises(DefinitionError, match="PrintableReceipt would arrive as Receipt, without its own methods"):
        step(PrintableReceipt(1))


def test_union_keeps_each_declared_class_and_refuses_their_subclasses():
    archive = Archive([Receipt(1)], CardReceipt(1))
    assert sent(Archive, archive) == archive

    with pytest.raises(WrongMessageError, match="DebitReceipt would arrive as CardReceipt"):
        sent(Archive, Archive([], DebitReceipt(1)))


def test_only_an_acceptance_that_names_the_class_lets_it_arrive_as_its_base(monkeypatch):
    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", "subclass-fields-dropped")
    with pytest.raises(WrongMessageError, match=r"subclass-fields-dropped:Receipt\.CardReceipt"):
        sent(Receipt, CardReceipt(1))

    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", "subclass-fields-dropped:Receipt.CardReceipt")
    assert sent(Receipt, CardReceipt(1)) == Receipt(1)


def test_id_that_an_accepted_subclass_generates_is_not_shared_by_sagas(monkeypatch):
    monkeypatch.setenv("AMENDS_ACCEPT_WARNINGS", "subclass-fields-dropped:NewPayment")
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

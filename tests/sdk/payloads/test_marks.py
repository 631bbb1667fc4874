"""Moving the marks out of a payload must leave every other byte, because barriers hash the result."""

from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from amends._payloads import to_message
from amends._protocol.payloads.marks import attach, detach, may_have_marks

NEWER_FIELD = b"\x7a\x05newer"


@dataclass
class Line:
    sku: str
    note: str | None = None


@dataclass
class Basket:
    lines: list[Line]


@dataclass
class Sale:
    basket: Basket
    time: datetime


BASKET = Basket([Line("tea"), Line("rum", "gift"), Line("gin", "gift")])
SALE = Sale(BASKET, datetime(2027, 3, 1, tzinfo=UTC))


@pytest.mark.parametrize(
    "value",
    [Line("rum", "gift"), Line("tea"), BASKET, SALE],
    ids=["flat", "flat with None", "only classes", "with a protobuf message"],
)
def test_attach_restores_what_detach_removes(value):
    message = to_message(type(value), value)
    marked = message.SerializeToString(deterministic=True)

    table = detach(message)
    assert not may_have_marks(message.SerializeToString())

    attach(message, table)
    assert message.SerializeToString(deterministic=True) == marked


@pytest.mark.parametrize(
    ("value", "part"),
    [
        pytest.param(Line("tea"), lambda line: line, id="flat"),
        pytest.param(BASKET, lambda basket: basket, id="outermost"),
        pytest.param(BASKET, lambda basket: basket.lines[1], id="item"),
        pytest.param(SALE, lambda sale: sale.time, id="protobuf message"),
    ],
)
def test_detach_keeps_the_fields_of_a_newer_type(value, part):
    message = to_message(type(value), value)
    part(message).MergeFromString(NEWER_FIELD)

    detach(message)

    assert NEWER_FIELD in part(message).SerializeToString()
    assert not may_have_marks(message.SerializeToString())


def test_flat_message_without_marks_keeps_its_only_undeclared_field():
    message = to_message(Line, Line("tea"))
    detach(message)
    message.MergeFromString(NEWER_FIELD)
    unmarked = message.SerializeToString()

    table = detach(message)

    assert not table.runs
    assert message.SerializeToString() == unmarked

"""Each way to build a request works for each form of child, or is refused at definition with the way that does."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Annotated, TypedDict

import pytest
from pydantic import AfterValidator, BaseModel

from amends import DefinitionError, OffsetDatetime, Rejected, Saga, UnknownFieldError, is_one_of, method, nested
from amends.cli.commands.check import checked_definition
from definitions_test.v1.lodging_pb2 import BookRequest, BookResponse, HoldRequest
from definitions_test.v1.lodging_pb2_grpc import LodgingServiceServicer
from tests.support.definitions.recording import RecordingService, state

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]


@dataclass
class Plain:
    guest: str


class Validated(BaseModel):
    guest: Annotated[str, AfterValidator(str.lower)]


class Keyed(TypedDict):
    guest: str


@dataclass
class Given:
    guest: str
    plain: Plain
    validated: Validated
    keyed: Keyed
    message: HoldRequest


@dataclass
class Order:
    one: Given
    many: list[Given]


FIELDS = {Plain: "plain", Validated: "validated", Keyed: "keyed", HoldRequest: "message"}
WAYS = {
    "reference": lambda child, kind, given: child(getattr(given, FIELDS[kind])),
    "value": lambda child, kind, given: child(kind(guest="k")),
    "bind": lambda child, kind, given: child.bind(kind)(guest=given.guest),
    "bind a literal": lambda child, kind, given: child.bind(kind)(guest="k"),
    "nested": lambda child, kind, given: child(nested(kind)(guest=given.guest)),
    "constructor": lambda child, kind, given: child(kind(guest=given.guest)),
}
ALL_WAYS = [(kind, way) for kind in FIELDS for way in WAYS if way != "constructor" or kind in (Plain, Keyed)]


def decline(_request):
    raise Rejected("declined")


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "way"), ALL_WAYS)
def test_each_way_works_for_each_form(kind, way):
    recorder = RecordingService()
    child = Saga("child", input=kind)
    child.read_only("note", recorder.step("note", Plain)(Plain(child.input.guest)))
    work = recorder.step("work", Given)
    fail = recorder.step("fail", Given, result=decline)

    def call(given, target=child):
        return WAYS[way](target, kind, given)

    commits = Saga("commits", input=Order)
    rolls_back = Saga("rolls-back", input=Order)
    one = commits.input.one
    many = commits.input.many
    commits.read_only("read_only", call(one))
    commits.pivot("pivot", call(one))
    commits.retriable("detached", call(one, child.detached))
    commits.for_each("detached_items", many, lambda item: call(item, child.detached), kind="retriable")
    commits.retriable("retriable", call(one))

    one = rolls_back.input.one
    many = rolls_back.input.many
    rolls_back.undo_only("undo_only", call(one))
    rolls_back.step("child", call(one), compensation=child)
    rolls_back.step("call", work(one), compensation=call(one))
    rolls_back.step("function", work(one), compensation=lambda _: call(one))
    items = rolls_back.for_each("items", many, call)
    items.compensated_by(call(items.item))
    rolls_back.pivot("fail", fail(one))
    rolls_back.on_compensated("detached", call(one, child.detached))
    rolls_back.on_compensated("afterwards", call(one))

    given = Given("k", Plain("k"), Validated(guest="k"), {"guest": "k"}, HoldRequest(guest="k"))
    for saga, end, children in ((commits, "COMMITTED", 5), (rolls_back, "COMPENSATED", 9)):
        assert not checked_definition(saga.definition(), "").faults
        assert state(recorder.play(saga, Order(given, [given]))) == end
        assert [request for name, request in recorder.calls if name == "note"] == [Plain("k")] * children


@pytest.mark.parametrize("kind", FIELDS)
@pytest.mark.parametrize("detached", [False, True])
def test_other_ways_are_refused_with_one_that_works(kind, detached):
    child = Saga("child", input=kind)
    parent = Saga("parent", input=Given)
    target, name = (child.detached, r"child\.detached") if detached else (child, "child")
    for call in (lambda: target(guest=parent.input.guest), target):
        with pytest.raises(DefinitionError, match=rf"write {name}\.bind\({kind.__name__}\)"):
            call()

    with pytest.raises(DefinitionError, match="call a saga with its input"):
        parent.retriable("bare", target)
    with pytest.raises(DefinitionError, match="call a saga with its input"):
        parent.retriable("unbound", target.bind(kind))

    with pytest.raises(DefinitionError, match=f"takes {kind.__name__}, not"):
        target.bind(Given)

    if kind in (Validated, HoldRequest):  # The class's own constructor refuses a reference.
        with pytest.raises((TypeError, ValueError)):
            kind(guest=parent.input.guest)


class Size(Enum):
    SMALL = "small"


@dataclass
class Typed:
    price: Decimal
    day: date | None
    begin: OffsetDatetime
    size: Size
    count: int
    prices: tuple[Annotated[Decimal, "net"], ...]
    days: list[date | None]
    stock: dict[str, int]
    either: int | str


@dataclass
class Flag:
    value: bool


@pytest.mark.parametrize(
    ("name", "python_type"),
    [
        ("price", "Decimal"),
        ("day", "date | None"),
        ("begin", "OffsetDatetime"),
        ("size", "Size"),
        ("count", "int"),
        ("prices", "tuple[Decimal, ...]"),
        ("stock", "dict[str, int]"),
        ("either", "int | str"),
    ],
)
def test_error_about_a_python_field_names_its_python_type(name, python_type):
    saga = Saga("typed", input=Typed)
    child = Saga("child", input=Flag)
    field = getattr(saga.input, name)
    call = child(Flag(value=True))
    mistakes = (
        lambda: child(field),
        lambda: child.bind(Flag)(value=field),
        lambda: saga.sleep("sleep", field),
        lambda: saga.pivot("when", call, when=field),
        lambda: is_one_of(field, 1.5),
    )
    for mistake in mistakes:
        with pytest.raises(DefinitionError) as raised:
            mistake()
        assert f"saga.input.{name} is of type {python_type}" in str(raised.value)


def test_error_names_the_python_type_of_a_target_an_item_and_a_narrowed_number():
    saga = Saga("typed", input=Typed)
    child = Saga("child", input=Flag)
    with pytest.raises(DefinitionError, match=r"value is of type bool, but each\.item is of type Decimal"):
        saga.for_each("each", saga.input.prices, lambda price: child.bind(Flag)(value=price))
    with pytest.raises(UnknownFieldError, match=r"is of type date \| None: it has no field 'year'"):
        saga.for_each("each", saga.input.days, lambda day: child.bind(Flag)(value=day.year))
    saga.pivot("book", method(LodgingServiceServicer.Book, BookRequest, BookResponse)(floor=saga.input.count))
    (fault,) = checked_definition(saga.definition(), "").faults
    assert "Python int" in fault.description

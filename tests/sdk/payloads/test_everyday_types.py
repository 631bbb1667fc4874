"""Abstract collections, typed dicts, converted values and datetimes with an offset arrive intact."""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from types import MappingProxyType
from typing import NotRequired
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel
from typing_extensions import TypedDict

from amends import DefinitionError, InvalidRequestError, OffsetDatetime, Saga, WrongMessageError
from amends._payloads import from_message, to_message
from tests.support.definitions.recording import Cli, Grpcurl, RecordingService, Refused, numbers, state

pytestmark = pytest.mark.unit

Size = Enum("Size", {"SMALL": "s"})
EVENING = "2027-03-01T20:00:00-08:00"


class Address(TypedDict):
    city: str
    floor: "NotRequired[int]"
    note: NotRequired[str | None]


@dataclass
class Parcel:
    to: Address


class ParcelModel(BaseModel):
    to: Address


@dataclass
class Booking:
    at: OffsetDatetime


class BookingModel(BaseModel):
    at: OffsetDatetime


def arrives(hint, value):
    cls = make_dataclass(f"Holder{next(numbers)}", [("item", hint)])
    return from_message(cls, to_message(cls, cls(value))).item


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Sequence[int], (1, 2), [1, 2]),
        (Mapping[str, int], MappingProxyType({"a": 1}), {"a": 1}),
        (list[int], deque([1]), [1]),
        (list[str], {"b": 1, "a": 2}.keys(), ["b", "a"]),
        (tuple[int, ...], range(2), (0, 1)),
        (set[int], [2, 1], {1, 2}),
        (int, 2.0, 2),
        (int, Decimal(2), 2),
        (float, Decimal("0.1"), 0.1),
        (Decimal, 5, Decimal(5)),
        (Decimal, 0.1, Decimal("0.1")),
        (Decimal, "1.50", Decimal("1.50")),
        (UUID, str(UUID(int=7)), UUID(int=7)),
        (date, "2027-03-01", date(2027, 3, 1)),
        (Size, "s", Size.SMALL),
        (bytes, memoryview(b"a"), b"a"),
    ],
)
def test_value_that_converts_without_loss_arrives_as_the_declared_type(hint, value, expected):
    assert repr(arrives(hint, value)) == repr(expected)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Sequence[str], "ab"),
        (list[int], b"ab"),
        (list[int], {1, 2}),
        (set[int], [1, 1]),
        (int, Decimal("2.5")),
        (int, float("inf")),
        (int, float(2**60)),
        (int, "2"),
        (dict[UUID, int], {UUID(int=7): 1, str(UUID(int=7)): 2}),
        (float, Decimal("0.10000000000000000001")),
        (Decimal, True),
        (Decimal, " 1"),
        (UUID, "7"),
        (Size, "xl"),
        (Address, {"floor": 1}),
        (Address, {"city": "Oslo", "zip": "1"}),
        (OffsetDatetime, datetime.fromisoformat("2027-03-01T20:00")),
    ],
)
def test_value_that_would_change_is_refused_by_name(hint, value):
    with pytest.raises(WrongMessageError, match=r"Holder\d+\.item: "):
        arrives(hint, value)


def test_generated_id_is_found_inside_any_sequence():
    line = make_dataclass("Line", [("id", UUID, field(default_factory=uuid4))])
    cls = make_dataclass("Lines", [("lines", Sequence[line])])
    with pytest.raises(DefinitionError, match=r"Line\.id is computed on each call"):
        Saga("lines", input=cls).pivot("pay", RecordingService().step("pay", cls)(cls(deque([line()]))))


@pytest.mark.parametrize("cls", [Parcel, ParcelModel])
@pytest.mark.parametrize("address", [{"city": "Oslo"}, {"city": "", "floor": 0, "note": None}], ids=str)
def test_typed_dict_keeps_exactly_its_keys(cls, address):
    recorder = RecordingService()
    saga = Saga("ship", input=cls)
    ship = recorder.step("ship", cls)
    label = recorder.step("label", Address, Address, lambda given: given)
    saga.read_only("whole", ship(saga.input))
    returned = saga.read_only("label", label(saga.input.to)).response
    saga.read_only("bound", ship.bind(cls)(to={"city": returned.city}))

    text = str({"to": address}).replace("'", '"').replace("None", "null")

    for given in (cls(to=address), Cli(text)):
        assert state(recorder.play(saga, given)) == "COMMITTED"
        bound = cls(to={"city": address["city"]})
        assert recorder.calls == [("ship", cls(to=address)), ("label", address), ("ship", bound)]


def test_typed_dict_is_an_input_and_an_output():
    recorder = RecordingService()
    saga = Saga("label", input=Address, output=Address)
    saga.pivot("label", recorder.step("label", Address)(saga.input))
    saga.output(Address)(city=saga.input.city, floor=saga.input.floor)
    recorder.play(saga, {"city": "Oslo", "floor": 2})
    assert recorder.output == recorder.calls[0][1] == {"city": "Oslo", "floor": 2}
    with pytest.raises(InvalidRequestError, match=r"Address\.floor is missing"):
        recorder.play(saga, {"city": "Oslo"})


def test_absent_key_of_a_response_is_called_optional():
    recorder = RecordingService()
    saga = Saga("label", input=Address)
    returned = saga.read_only(
        "label", recorder.step("label", Address, Address, lambda given: given)(saga.input)
    ).response
    saga.pivot("print", recorder.step("print", Address).bind(Address)(city=returned.city, floor=returned.floor))
    assert "Address.floor, which is an optional key" in str(recorder.play(saga, {"city": "Oslo"}))


@pytest.mark.parametrize(
    ("hint", "advice"),
    [
        (Address | TypedDict("Locker", {"number": int}), "each TypedDict is a dict"),
        (TypedDict("Headers", {"content-type": str}), "Headers has the field 'content-type': use an ASCII identifier"),
    ],
    ids=["union", "key"],
)
def test_unsupported_typed_dict_is_refused_with_the_reason(hint, advice):
    with pytest.raises(DefinitionError, match=advice):
        arrives(hint, {})


@pytest.mark.parametrize("cls", [Booking, BookingModel])
def test_offset_datetime_keeps_its_offset_from_every_sender(cls):
    recorder = RecordingService()
    saga = Saga("book", input=cls)
    book = recorder.step("book", cls)
    text = '{"at": "2027-03-01T20:00-08:00"}'
    saga.read_only("whole", book(saga.input))
    saga.read_only("bound", book.bind(cls)(at=saga.input.at))
    for given in (cls(at=datetime.fromisoformat(EVENING)), Cli(text), Grpcurl(text)):
        recorder.play(saga, given)
        assert [request.at.isoformat() for _, request in recorder.calls] == [EVENING] * 2
    with pytest.raises(Refused, match="expected a time with its offset"):
        recorder.play(saga, Grpcurl('{"at": "2027-03-01T20:00"}'))

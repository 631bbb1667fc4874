"""Unusual but ordinary code gives a step what plain Python would. `make differential` generates more of it."""

import heapq
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum, StrEnum
from functools import partial
from typing import Annotated, Any, Literal

import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, SecretStr, StringConstraints

from amends import DefinitionError, Rejected, Saga, is_set
from tests.support.definitions.recording import Cli, Grpcurl, RecordingService, Refused, numbers

pytestmark = pytest.mark.unit

Size = Enum("Size", {"SMALL": "s"})
Kind = StrEnum("Kind", "CARD")
Upper = Annotated[str, StringConstraints(to_upper=True, min_length=2)]


@dataclass
class Lines:
    prices: list[int]


class Request:
    """The context of a web request."""

    currency = "EUR"

    @property
    def tenant(self):
        return "first"

    def user(self):
        return self.tenant


request = Request()


def dataclass_of(*fields, **options):
    return make_dataclass(f"Ordinary{next(numbers)}", fields, **options)


def forward(cls, given):
    recorder = RecordingService()
    saga = Saga("forward", input=cls)
    saga.read_only("show", recorder.step("show", cls)(saga.input))
    recorder.play(saga, given)
    return recorder.calls[0][1]


def extend(self):
    prices = self.prices
    prices += [30]


def push(self):
    heapq.heappush(self.prices, 30)


def check_total(self):
    total = 0
    for price in self.prices:
        total += price
    if total < 0:
        raise ValueError("negative")


@pytest.mark.parametrize("hook", [extend, push, check_total])
def test_list_that_post_init_changes_in_place_is_built_before_it_is_read_from_json(hook):
    cls = dataclass_of(("prices", list[int]), namespace={"__post_init__": hook})
    recorder = RecordingService()
    saga = Saga("lines", input=cls)
    saga.read_only("show", recorder.step("show", Lines)(Lines(saga.input.prices)))
    recorder.play(saga, Cli('{"prices": [1]}'))
    assert recorder.calls == [("show", Lines(cls([1]).prices))]


@pytest.mark.parametrize("factory", [lambda: request.tenant, partial(Request.user, request)])
def test_default_that_an_object_computes_is_not_frozen_into_a_definition(factory):
    fixed = ("currency", str, field(default_factory=lambda: request.currency))
    cls = dataclass_of(fixed, ("tenant", str, field(default_factory=factory)))
    pay = RecordingService().step("pay", cls).bind(cls)
    saga = Saga("pay", input=Lines)
    saga.read_only("given", pay(tenant=saga.id, currency="EUR"))
    with pytest.raises(DefinitionError, match=r"\.tenant is computed"):
        saga.pivot("pay", pay(currency="EUR"))


@pydantic.dataclasses.dataclass(config=ConfigDict(use_enum_values=True))
class Unvalidated:
    code: Upper = "a"
    size: Size = Size.SMALL
    kind: Literal[Kind.CARD] = Kind.CARD


class Hidden(BaseModel):
    code: Upper = Field("a", repr=False)


@pytest.mark.parametrize("value", [Unvalidated(), Unvalidated("ab", Size.SMALL, Kind.CARD), Hidden()], ids=repr)
def test_pydantic_default_is_not_validated_on_the_way(value):
    assert repr(forward(type(value), value)) == repr(value)


def test_default_that_stands_in_for_a_skipped_step_is_not_validated():
    class Fee(BaseModel):
        amount: Annotated[int, AfterValidator(lambda amount: amount + 30)] = 5

    quoted = dataclass_of(("amount", int))
    recorder = RecordingService()
    saga = Saga("skip", input=Lines)
    quote = recorder.step("quote", Lines, quoted, quoted(5))
    pay = recorder.step("pay", Fee)
    amount = saga.read_only("quote", quote(saga.input), when=is_set(saga.input.prices)).response.amount
    saga.read_only("pay", pay.bind(Fee)(amount=amount))
    for prices, paid in (([], 5), ([1], 35)):
        recorder.play(saga, Lines(prices))
        assert recorder.calls[-1][1].amount == paid


@pytest.mark.parametrize(("hint", "default"), [(SecretStr, SecretStr("a")), (Hidden, Hidden())], ids=str)
def test_unset_field_that_no_released_sdk_could_send_does_not_become_none(hint, default):
    cls = dataclass_of(("item", hint | None, field(default_factory=lambda: default)))
    with pytest.raises(Refused, match=r"\.item is unset"):
        forward(cls, Grpcurl("{}"))


class Charge(BaseModel):
    kind: Literal["charge"] = "charge"
    amount: int

    @pydantic.model_validator(mode="after")
    def add_fee(self):
        self.amount += 30
        return self


class Invoice(BaseModel):
    first: Charge
    others: list[Charge | Hidden]


def test_model_validator_of_a_nested_model_runs_once():
    text = '{"first": {"amount": 100}, "others": [{"amount": 200}]}'
    for given in (Invoice.model_validate_json(text), Cli(text)):
        invoice = forward(Invoice, given)
        assert invoice.first.amount == 130
        assert invoice.others[0].amount == 230


def test_text_that_is_no_timestamp_selects_the_other_member_of_a_union():
    assert forward(dataclass_of(("item", datetime | Decimal)), Cli('{"item": "1.50"}')).item == Decimal("1.50")


def test_error_inside_a_tuple_names_the_field_of_the_class():
    with pytest.raises(Refused, match=r"Ordinary\d+\.pair: a number beyond"):
        forward(dataclass_of(("pair", tuple[Any, int])), Grpcurl('{"pair": {"item_0": 9007199254740993, "item_1": 1}}'))


def test_item_that_is_none_is_refused_by_the_name_of_its_list():
    cls = dataclass_of(("orders", list[Lines | None]))
    recorder = RecordingService()
    saga = Saga("items", input=cls)
    show = recorder.step("show", Lines)
    echo = recorder.step("echo", cls, cls, lambda given: given)
    saga.for_each("show", saga.read_only("echo", echo(saga.input)).response.orders, show, kind="read_only")
    assert "orders[1]" in recorder.play(saga, cls([Lines([]), None])).failure.message


calendar = {"is_late": False}


@dataclass
class Slot:
    __amends_stable__ = True

    day: int

    def __post_init__(self):
        if calendar["is_late"]:
            raise ValueError("day must be in the future")


class Booking(BaseModel):
    __amends_stable__ = True

    slot: Slot = Field(default_factory=lambda: Slot(1))


def test_default_that_has_become_invalid_reaches_the_compensation(monkeypatch):
    def decline(_request):
        monkeypatch.setitem(calendar, "is_late", value=True)
        raise Rejected("declined")

    recorder = RecordingService()
    saga = Saga("late", input=Lines)
    booking = Booking()
    book = recorder.step("book", Booking, undo=True)
    pay = recorder.step("pay", Lines, None, decline)
    saga.step("book", book(booking))
    saga.pivot("pay", pay(saga.input))
    recorder.play(saga, Lines([]))

    assert recorder.calls[-1] == ("undo book", booking, None)

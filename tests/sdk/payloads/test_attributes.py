"""An object's state outside its fields arrives too, or the object is refused."""

import threading
from dataclasses import dataclass
from functools import cached_property
from uuid import uuid4

import pydantic
import pytest
import requests
from django.utils import functional
from pydantic import BaseModel, PrivateAttr

from amends import DefinitionError, Saga, WrongMessageError
from amends._payloads import from_message, to_message
from tests.support.definitions.recording import RecordingService

pytestmark = pytest.mark.unit


class Gateway:
    def __init__(self, *, is_live=True):
        self.is_live = is_live
        self._connection = object()


class Cached:
    @cached_property
    def id(self):
        return uuid4()

    @cached_property
    def total(self):
        return self.cents * 2

    @cached_property
    def lock(self):
        return threading.Lock()


@dataclass
class Payment(Cached):
    cents: int
    is_dry_run = False


@dataclass
class Order:
    payments: list[Payment]


@dataclass(slots=True)
class SlotsWithDict(Cached):
    cents: int


class Flagged:
    __slots__ = ("is_dry_run",)


@dataclass(slots=True)
class SpareSlot(Flagged):
    cents: int


@pydantic.dataclasses.dataclass
class Validated(Cached):
    cents: int


class Model(Cached, BaseModel):
    cents: int


@dataclass
class Hooked(Cached):
    cents: int

    def __post_init__(self):
        self._gateway = Gateway()
        self.locks = [threading.Lock()]
        self.format = lambda: f"{self.cents}"


class HookedModel(BaseModel):
    cents: int
    _gateway: Gateway = PrivateAttr()

    def model_post_init(self, _context):
        self._gateway = Gateway()


@dataclass
class Noted:
    cents: int

    def __post_init__(self):
        self.is_dry_run = False


def sent(value):
    return from_message(type(value), to_message(type(value), value))


@pytest.mark.parametrize("cls", [Payment, SlotsWithDict, SpareSlot, Validated, Model, Hooked])
def test_attribute_that_is_no_field_is_refused(cls):
    payment = cls(cents=5)
    assert sent(payment) == payment

    object.__setattr__(payment, "is_dry_run", True)

    with pytest.raises(WrongMessageError, match="the attribute is_dry_run is no field"):
        sent(payment)


def test_attribute_of_a_nested_object_is_refused():
    payment = Payment(5)
    payment.is_dry_run = True

    with pytest.raises(WrongMessageError, match=r"Order\.payments: the attribute is_dry_run"):
        sent(Order([payment]))


def test_attribute_of_an_object_with_references_is_refused():
    charge = RecordingService().step("charge", Payment, None)
    saga = Saga("attributes", input=Payment)
    payment = Payment(saga.input.cents)
    payment.is_dry_run = True

    with pytest.raises(DefinitionError, match="the attribute is_dry_run is no field"):
        saga.pivot("charge", charge(payment))


def test_plain_attribute_of_a_class_with_a_hook_arrives():
    payment = Noted(5)
    payment.is_dry_run = True

    assert sent(payment).is_dry_run is True


@pytest.mark.parametrize("cls", [Payment, Validated, Model, Hooked])
def test_cached_property_is_refused_only_if_the_reader_would_get_another_value(cls):
    payment = cls(cents=5)
    with payment.lock:
        assert payment.total == 10
    assert sent(payment).total == 10

    payment.cents = 6
    with pytest.raises(WrongMessageError, match="the attribute total"):
        sent(payment)

    payment.cents = 5
    assert payment.id
    with pytest.raises(WrongMessageError, match="the attribute id"):
        sent(payment)


@dataclass
class Report:
    cents: int

    @functional.cached_property
    def total(self):
        return self.cents * 2

    @cached_property
    def session(self):
        return requests.Session()

    @cached_property
    def mean(self):
        return float("nan")


@pytest.mark.parametrize("name", ["total", "session", "mean"])
def test_reading_a_repeatable_cached_property_does_not_keep_an_object_from_being_sent(name):
    report = Report(5)
    getattr(report, name)

    assert sent(report) == report


@pytest.mark.parametrize("cls", [Hooked, HookedModel])
def test_helper_that_the_sender_has_replaced_is_refused(cls):
    payment = cls(cents=5)
    assert sent(payment)._gateway.is_live

    payment._gateway = Gateway(is_live=False)

    with pytest.raises(WrongMessageError, match="attribute _gateway"):
        sent(payment)

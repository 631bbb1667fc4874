"""Two spellings of a validator or a default that mean the same in plain Python give a saga the same result."""

import os
from dataclasses import dataclass, field, make_dataclass
from functools import partial
from types import SimpleNamespace
from uuid import uuid4

import pytest

from amends import DefinitionError, Saga, Service
from tests.support.definitions.recording import Grpcurl, RecordingService, Refused, numbers

pytestmark = pytest.mark.unit


@dataclass
class Amount:
    amount: int


def payload(*fields, hook=None):
    members = {} if hook is None else {"__post_init__": hook}
    return make_dataclass(f"Payload{next(numbers)}", fields, namespace=members)


def charging(input_class, name="amount"):
    """Return a service, and a saga that passes one field of its input to the service's step."""
    recorder = RecordingService()
    saga = Saga("charge", input=input_class)
    saga.pivot("charge", recorder.step("charge", Amount)(Amount(getattr(saga.input, name))))
    return recorder, saga


def cap_at(order, limit):
    order.amount = min(order.amount, limit)


cap = partial(cap_at, limit=100)


def caps_directly(self):
    cap_at(self, 100)


def caps_with_partial(self):
    cap(self)


@pytest.mark.parametrize("hook", [caps_directly, caps_with_partial])
def test_validator_changes_json(hook):
    recorder, saga = charging(payload(("amount", int), hook=hook))

    recorder.play(saga, Grpcurl('{"amount": 5000}'))

    assert recorder.calls == [("charge", Amount(100))]


def only_checks(self):
    if self.amount <= 0:
        raise ValueError("the amount must be positive")


def checks_and_assigns(self):
    only_checks(self)
    self.amount = int(self.amount)


@pytest.mark.parametrize("hook", [checks_and_assigns, only_checks])
def test_validator_refuses_json(hook):
    recorder, saga = charging(payload(("amount", int), hook=hook))

    with pytest.raises(Refused, match="the amount must be positive"):
        recorder.play(saga, Grpcurl('{"amount": -5}'))


def fill(name, payment):
    setattr(payment, name, getattr(payment, name) or uuid4().hex)


fill_id = partial(fill, "id")


def fills_id_directly(self):
    self.id = self.id or uuid4().hex


def fills_id_with_partial(self):
    fill_id(self)


@pytest.mark.parametrize("hook", [fills_id_directly, fills_id_with_partial])
def test_id_that_json_omits_is_the_same_in_every_step(hook):
    cls = payload(("amount", int), ("id", str, ""), hook=hook)
    recorder = RecordingService()
    record = recorder.step("record", cls)
    saga = Saga("ids", input=cls)
    saga.read_only("reserve", record(saga.input))
    saga.pivot("charge", record(saga.input))

    recorder.play(saga, Grpcurl('{"amount": 1}'))

    reserved, charged = (request.id for _, request in recorder.calls)
    assert reserved
    assert reserved == charged


@pytest.mark.parametrize("hook", [fills_id_directly, fills_id_with_partial])
def test_definition_refuses_an_object_whose_id_all_sagas_would_share(hook):
    cls = payload(("amount", int), ("id", str, ""), hook=hook)
    pay = RecordingService().step("pay", cls)

    with pytest.raises(DefinitionError, match=r"write step\.bind"):
        Saga("fee", input=Amount).pivot("pay", pay(cls(5)))


@pytest.mark.parametrize("source", ["attribute", "variable"])
def test_default_that_reads_a_variable_is_computed_for_each_saga(source):
    day = 1
    books = SimpleNamespace(day=1)
    factories = {"attribute": lambda: books.day, "variable": lambda: day}
    recorder, saga = charging(payload(("day", int, field(default_factory=factories[source]))), "day")
    saga.definition()

    day = 2
    books.day = 2
    recorder.play(saga, Grpcurl("{}"))

    assert recorder.calls == [("charge", Amount(2))]


@pytest.mark.parametrize("source", ["environment", "variable"])
@pytest.mark.parametrize("is_stable", [False, True])
def test_default_that_reads_a_setting_stays_out_of_the_definition(source, is_stable, monkeypatch):
    api_key = "key-of-the-shop"
    monkeypatch.setenv("SHOP_API_KEY", api_key)
    factories = {"environment": lambda: os.environ["SHOP_API_KEY"], "variable": lambda: api_key}
    cls = payload(("amount", int), ("key", str, field(default_factory=factories[source])))
    cls.__amends_stable__ = is_stable or ()

    _, saga = charging(cls)

    assert api_key.encode() not in saga.definition().SerializeToString()


def require_prefix(number):
    if not number.startswith("ORD-"):
        raise ValueError("no prefix")


def strips_with_slice(self):
    require_prefix(self.number)
    self.number = self.number[4:]


def strips_with_removeprefix(self):
    require_prefix(self.number)
    self.number = self.number.removeprefix("ORD-")


@pytest.mark.parametrize("hook", [strips_with_slice, strips_with_removeprefix])
def test_refactored_validator_does_not_reject_a_running_order(hook):
    old_class = payload(("number", str), hook=strips_with_slice)
    old = RecordingService()
    saga = Saga("purchase", input=old_class)
    saga.pivot("ship", old.step("ship", old_class)(saga.input))

    new = RecordingService()
    new.service = Service(f"{old.service.name}Edited", barrier=False, aliases=[old.service.name])
    new.step("ship", payload(("number", str), hook=hook))
    new.play(saga, old_class("ORD-17"))

    assert [request.number for _, request in new.calls] == ["17"]

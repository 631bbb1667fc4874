"""A saga without `built_by` warns of the validators and default factories that JSON may skip."""

import functools
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from types import SimpleNamespace
from uuid import uuid4

import pytest
from pydantic import BaseModel, field_validator

from amends import Saga
from tests.sdk.definition.functions.recording import numbers

pytestmark = pytest.mark.unit

books = SimpleNamespace(day="monday")
today = "monday"
TAGS = ["gift"]


class Books:
    day = "monday"

    @classmethod
    def current_day(cls):
        return cls.day


def cap_at(order, limit=100):
    order.amount = min(order.amount, limit)


def logged(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


def capped(function):
    @functools.wraps(function)
    def wrapper(cls, value):
        return min(function(cls, value), 100)

    return wrapper


cap = functools.partial(cap_at, limit=100)
logged_cap = logged(cap_at)


def checks_and_caps(self):
    if self.amount <= 0:
        raise ValueError("the amount must be positive")
    cap(self)


def hooked(hook):
    return make_dataclass(f"Hooked{next(numbers)}", [("amount", int)], namespace={"__post_init__": hook})


def defaulted(factory, hint=str):
    return make_dataclass(f"Defaulted{next(numbers)}", [("text", hint, field(default_factory=factory))])


@pytest.fixture
def warnings_of(caplog):
    def define(payload_class):
        Saga("skipping", input=payload_class)
        return caplog.messages

    return define


@pytest.mark.parametrize("hook", [checks_and_caps, logged(logged_cap)], ids=["partial", "decorator"])
def test_hook_with_a_hidden_cap_is_named(warnings_of, hook):
    cls = hooked(hook)
    assert cls(5000).amount == 100
    [warning] = warnings_of(cls)
    assert f"may skip the validator {cls.__name__}.{hook.__name__}," in warning
    assert "built_by=service" in warning


def test_hook_that_changes_every_field_is_not_named(warnings_of):
    """The coordinator refuses JSON if the saga reads such a field."""
    assert warnings_of(hooked(cap_at)) == []


@pytest.mark.parametrize(
    "factory",
    [lambda: books.day, lambda: Books.day, lambda: today, Books.current_day, functools.partial(lambda _: today, 1)],
    ids=["attribute", "class-attribute", "global", "method", "partial"],
)
def test_factory_that_reads_a_variable_is_named(warnings_of, factory):
    cls = defaulted(factory)
    [warning] = warnings_of(cls)
    assert f"may skip the default factory of {cls.__name__}.text," in warning


@pytest.mark.parametrize(
    ("factory", "hint"),
    [(list, list[str]), (list[str], list[str]), (TAGS.copy, list[str]), (Decimal, Decimal), (lambda: uuid4().hex, str)],
    ids=["list", "alias", "copy", "class", "computed"],
)
def test_class_or_computed_factory_is_not_named(warnings_of, factory, hint):
    assert warnings_of(defaulted(factory, hint)) == []


class Line(BaseModel):
    amount: int
    tags: list[str] = ["gift"]

    @field_validator("amount")
    @classmethod
    @capped
    def limit(cls, value):
        return value


@dataclass
class Cart:
    lines: dict[str, list[Line]]
    first: Line


def test_validator_of_a_nested_model_is_named_once(warnings_of):
    [warning] = warnings_of(Cart)
    assert "JSON for Cart may skip the validator of Line.amount," in warning

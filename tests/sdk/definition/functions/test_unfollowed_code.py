"""The SDK names the validators and default factories whose effect it has only guessed, and no others."""

import functools
import logging
import os
import re
from dataclasses import dataclass, field, fields, make_dataclass
from decimal import Decimal
from enum import Enum
from types import SimpleNamespace
from uuid import uuid4

import pytest
from pydantic import BaseModel, field_validator, model_validator

from amends._definition.payloads import unfollowed_code
from tests.sdk.definition.functions.stage import numbers

pytestmark = pytest.mark.unit

log = logging.getLogger(__name__)
books, settings = SimpleNamespace(day="monday"), SimpleNamespace(CURRENCY="EUR")
today, STATE, TAGS, LETTERS = "monday", {"day": "monday"}, ["gift"], re.compile(r"[a-z]*")
Size = Enum("Size", "small large")


class Books:
    day = "monday"


def cap_at(order, limit=100):
    order.amount = min(order.amount, limit)


def positive(order):
    if order.amount <= 0:
        raise ValueError(f"{order} has no amount")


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


class Cap:
    def __call__(self, order):
        cap_at(order)


cap, cap_object, logged_cap, RULES = functools.partial(cap_at, limit=100), Cap(), logged(cap_at), [cap_at]
dispatched_cap = functools.singledispatch(cap_at)


def runs_rules(self):
    for rule in RULES:
        rule(self)


def checks(self):
    log.debug("checking %s", self)
    positive(self)
    if not LETTERS.fullmatch(self.text) or any(getattr(self, each.name) is None for each in fields(self)):
        raise ValueError("invalid")


def lowercases(self):
    self.text = self.text.lower()


def hooked(hook):
    members = {"__post_init__": hook, "limit": functools.partialmethod(cap_at, 100), "clean_amount": cap_at}
    return make_dataclass(f"Hooked{next(numbers)}", [("amount", int), ("text", str)], namespace=members)


def defaulted(factory):
    return make_dataclass(f"Defaulted{next(numbers)}", [("text", str, field(default_factory=factory))])


@pytest.mark.parametrize(
    "hook",
    [
        lambda self: cap(self),  # noqa: PLW0108 - a partial is no method
        lambda self: cap_object(self),  # noqa: PLW0108 - as above
        lambda self: dispatched_cap(self),  # noqa: PLW0108 - as above
        lambda self: self.limit(),
        lambda self: [getattr(self, f"clean_{name}")() for name in ("amount",)],
        logged(lambda self: logged_cap(self)),  # noqa: PLW0108 - two functions share the decorator's code
        runs_rules,
    ],
)
def test_hook_that_calls_unread_code_is_named(hook):
    cls = hooked(hook)
    assert cls(5000, "").amount == 100
    [name] = unfollowed_code(cls)
    assert name.startswith(f"the validator {cls.__name__}.")


@pytest.mark.parametrize("hook", [positive, checks, lowercases, cap_at, logged(positive)])
def test_ordinary_hook_is_not_named(hook):
    assert unfollowed_code(hooked(hook)) == []


@pytest.mark.parametrize("factory", [lambda: books.day, lambda: Books.day, lambda: today, lambda: STATE["day"]])
def test_factory_that_reads_a_variable_is_named(factory):
    cls = defaulted(factory)
    assert unfollowed_code(cls) == [f"the default factory of {cls.__name__}.text"]


@pytest.mark.parametrize(
    "factory",
    [
        list,
        uuid4,
        TAGS.copy,
        lambda: uuid4().hex,
        lambda: list(TAGS),
        lambda: TAGS.copy(),  # noqa: PLW0108 - the form under test
        lambda: Decimal("1.5"),
        lambda: Size.small,
        lambda: Decimal(len(TAGS)),
        lambda: settings.CURRENCY,
        lambda: os.environ["REGION"],
        lambda: os.environ.get("REGION", "north"),
    ],
)
def test_ordinary_factory_is_not_named(factory):
    assert unfollowed_code(defaulted(factory)) == []


class Line(BaseModel):
    amount: int
    count: int

    @field_validator("amount")
    @classmethod
    @capped
    def limit(cls, value):
        return value

    @field_validator("count")
    @classmethod
    def check_count(cls, value):
        if value < 0:
            raise ValueError("negative")
        return value

    @model_validator(mode="after")
    def check(self):
        positive(self)
        return self


@dataclass
class Cart:
    lines: dict[str, list[Line]]


def test_decorated_validator_of_a_nested_model_is_named():
    assert unfollowed_code(Cart) == ["the validator of Line.amount"]
    assert unfollowed_code(type(None)) == []

"""No error quotes the value of a sensitive field, because viewers read errors unmasked."""

import traceback
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import AfterValidator, BaseModel, Field, SecretStr, create_model, field_validator, model_validator
from pydantic_core import PydanticCustomError

from amends._definition.calls.templates import _literal
from amends._payloads import Reading, codec_of, from_message, message_class, to_message
from amends.errors import DefinitionError, UnreadablePayloadError, WrongMessageError
from amends_coordinator.definitions.errors import PayloadError
from amends_coordinator.definitions.payloads.completion import complete
from vault.v1.vault_pb2 import StoreRequest

pytestmark = [pytest.mark.security, pytest.mark.unit]

SECRET = "31/12/1984"
DIGITS = 198419841984


class Colour(Enum):
    RED = "red"


def reformatted(value):
    raise ValueError(f"bad value {str(value).replace('/', '-')}")


def custom(value):
    raise PydanticCustomError("value_error", f"bad value {value}")


def asserted(value):
    assert value == "", value


def looked_up(value):
    return {}[value]


def call(function, value):
    return function(value)


def constant(value):
    raise ValueError("must be an ISO date")


def error_of(cls, **fields):
    """Return the whole traceback of a decoding error, without the source lines of this test."""
    with pytest.raises(UnreadablePayloadError) as raised:
        from_message(cls, message_class(cls)(**fields), Reading.ACTION)
    return "".join(traceback.format_exception(raised.value))


def holder(style, name, hint, *, marked=True):
    if style == "model":
        return create_model(name, born=(hint, Field(repr=not marked)), __module__=__name__)
    cls = make_dataclass(name, [("born", hint, field(repr=not marked))])
    cls.__module__ = __name__
    return cls


@pytest.mark.parametrize("style", ["model", "dataclass"])
@pytest.mark.parametrize(
    ("name", "hint", "stored"),
    [
        ("Date", date, SECRET),
        ("Id", UUID, SECRET),
        ("Amount", Decimal, SECRET),
        ("Choice", Colour, SECRET),
        ("Text", Literal["a"], SECRET),
        ("Dates", list[date], [SECRET]),
        ("Keys", dict[UUID, int], {SECRET: 1}),
        ("Instant", datetime, {"seconds": DIGITS * 10}),
        ("Span", timedelta, {"seconds": DIGITS * 10**6}),
        ("Json", Any, {"struct_value": {"fields": {"$int": {"string_value": SECRET}}}}),
    ],
)
def test_invalid_stored_value(style, name, hint, stored):
    cls = holder(style, f"{name}{style.title()}", hint)
    text = error_of(cls, born=stored)
    assert f"{cls.__name__}.born" in text
    assert "1984" not in text
    with pytest.raises(PayloadError) as raised:
        complete(message_class(cls)(born=stored), "input")
    assert "1984" not in str(raised.value)


@pytest.mark.parametrize("validator", [date.fromisoformat, int, Colour, reformatted, custom, asserted, looked_up])
def test_validator_of_a_sensitive_field(validator):
    name = validator.__name__.title().replace("_", "")
    hint = Annotated[str, AfterValidator(partial(call, validator))]
    assert "1984" in error_of(holder("model", f"Open{name}", hint, marked=False), born=SECRET)
    assert "1984" not in error_of(holder("model", f"Marked{name}", hint), born=SECRET)
    # Every field of a class inside a sensitive field is sensitive, and so is a field that holds a marked one.
    for style, marks_inner in (("model", False), ("dataclass", False), ("model", True)):
        inner = holder("model", f"Inner{name}{style.title()}{marks_inner}", hint, marked=marks_inner)
        outer = holder(style, f"Outer{name}{style.title()}{marks_inner}", list[inner], marked=not marks_inner)
        assert "1984" not in error_of(outer, born=[{"born": SECRET}])


@dataclass
class Person:
    born: str = field(repr=False)

    def __post_init__(self):
        date.fromisoformat(self.born)


@dataclass
class Line:
    count: int
    card: str = field(repr=False)

    def __post_init__(self):
        if self.count < 1:
            raise ValueError("count must be positive")


class Login(BaseModel):
    password: SecretStr
    user: str

    @field_validator("user")
    @classmethod
    def differs(cls, user, info):
        if user == "same":
            raise ValueError(f"{user} is too like {info.data['password'].get_secret_value()}")
        return user

    @model_validator(mode="after")
    def strong(self):
        raise ValueError(f"{self.password.get_secret_value()} is weak")


def test_validator_of_the_whole_object():
    assert "invalid Person: ValueError in __post_init__" in error_of(Person, born=SECRET)
    for text in (
        error_of(Person, born=SECRET),
        *(error_of(Login, password=SECRET, user=each) for each in ("same", "a")),
    ):
        assert "1984" not in text


@dataclass
class Birth:
    count: int
    born: str = field(repr=False)

    def __str__(self):
        return self.born

    def __len__(self):
        return int(self.born)

    @cached_property
    def day(self):
        return date.fromisoformat(self.born)

    def check_count(self):
        if self.count < 1:
            raise ValueError(f"count must be positive, got {self.count}")


@pytest.mark.parametrize(
    ("name", "hook"),
    [
        ("Cached", lambda self: self.day),
        ("Printed", lambda self: int(f"{self}")),
        ("Formatted", lambda self: int("{.born}".format(self))),  # noqa: UP032 - names no field
        ("Measured", lambda self: len(self)),  # noqa: PLW0108 - a hook must be a function
        ("Counted", lambda self: self.check_count()),
    ],
)
def test_validator_that_reads_a_field_indirectly(name, hook):
    cls = dataclass(type(name, (Birth,), {"__post_init__": hook, "__module__": __name__}))
    text = error_of(cls, count=0, born=SECRET)
    assert "hidden" in text
    assert "1984" not in text


def test_model_validator_that_builds_a_model_with_the_same_field_name():
    class Account(BaseModel):
        user: Annotated[str, AfterValidator(reformatted)]

    class Signup(BaseModel):
        user: str
        born: str = Field(repr=False)

        @model_validator(mode="after")
        def has_account(self):
            Account(user=self.born)
            return self

    assert "1984" not in error_of(Signup, user="ada", born=SECRET)


def test_messages_that_cannot_quote_a_sensitive_field_stay():
    assert "invalid Line: count must be positive" in error_of(Line, count=0, card=SECRET)
    checked = holder("model", "Constant", Annotated[str, AfterValidator(constant)])
    assert "Constant.born: must be an ISO date" in error_of(checked, born=SECRET)
    assert "at most 3 characters" in error_of(
        holder("model", "Short", Annotated[str, Field(max_length=3)]), born=SECRET
    )


def test_value_that_cannot_be_encoded():
    cls = holder("dataclass", "Long", Any)
    assert codec_of(cls).holds_secrets
    with pytest.raises(
        WrongMessageError, match=r"^Long\.born: the text has a lone surrogate, which UTF-8 cannot hold$"
    ):
        to_message(cls, cls("1984\ud800"))
    with pytest.raises(DefinitionError, match=r"not this bytes$"):
        _literal(StoreRequest, StoreRequest.DESCRIPTOR.fields_by_name["card"], b"\xff1984", "step")

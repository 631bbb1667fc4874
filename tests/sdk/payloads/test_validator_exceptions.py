"""The class of a validator's exception says whether it refuses the value, wherever that class is installed."""

import sqlite3
import sys
import sysconfig
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from types import ModuleType

import httpx
import pytest
from sqlalchemy.exc import OperationalError

from amends._payloads import Reading, from_message, message_class
from amends.errors import UnreadablePayloadError
from tests.support.definitions.recording import numbers

pytestmark = pytest.mark.unit


class TooExpensiveError(Exception):
    pass


class FarTooExpensiveError(TooExpensiveError):
    pass


class PriceListDownError(ConnectionError):
    pass


def read_with_validator_that_raises(error):
    def validate(_self):
        raise error

    cls = make_dataclass(f"Order{next(numbers)}", [("amount", int)], namespace={"__post_init__": validate})
    return from_message(cls, message_class(cls)(amount=1), Reading.ACTION)


def caused_by(cause, error):
    error.__cause__ = cause
    return error


@pytest.fixture
def installed(monkeypatch):
    """A module that seems to be a library in site-packages."""
    module = ModuleType("shared_rules")
    module.__file__ = str(Path(sysconfig.get_path("purelib"), "shared_rules.py"))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


@pytest.mark.parametrize(
    "error", [ValueError(), AssertionError(), KeyError(), TooExpensiveError(), FarTooExpensiveError()], ids=repr
)
def test_exception_refuses_the_value(error):
    with pytest.raises(UnreadablePayloadError, match="invalid Order"):
        read_with_validator_that_raises(error)


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError(),
        TimeoutError(),
        PriceListDownError(),
        sqlite3.OperationalError("database is locked"),
        httpx.ConnectError("refused"),
        OperationalError("SELECT 1", (), Exception()),
        caused_by(ConnectionRefusedError(), TooExpensiveError()),
    ],
    ids=lambda error: type(error).__name__,
)
def test_exception_of_an_outage_is_left_to_the_retries(error):
    with pytest.raises(type(error)):
        read_with_validator_that_raises(error)


def test_exception_still_refuses_the_value_after_its_class_has_moved_to_a_library(installed):
    moved = type("TooExpensiveError", (Exception,), {"__module__": installed.__name__})

    with pytest.raises(UnreadablePayloadError, match="TooExpensiveError: over the limit"):
        read_with_validator_that_raises(moved("over the limit"))


def test_descriptor_of_a_library_is_a_validator(installed):
    class Positive:
        __module__ = installed.__name__

        def __get__(self, instance, owner):
            return 1 if instance is None else instance.checked_amount

        def __set__(self, instance, value):
            if value <= 0:
                raise TooExpensiveError("not positive")
            instance.checked_amount = value

    @dataclass
    class Debit:
        amount: int = Positive()

    with pytest.raises(UnreadablePayloadError, match="not positive"):
        from_message(Debit, message_class(Debit)(amount=-500), Reading.ACTION)

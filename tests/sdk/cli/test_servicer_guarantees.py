"""`amends check` names the methods of a servicer class that declare no guarantee."""

import re
import sys
from itertools import count
from pathlib import Path

import pytest
from typer.testing import CliRunner

from amends.cli.app import app

UNDECLARED = ["Astray", "Cancel", "Close", "Everything", "FindStay", "Pay", "Vacate"]
NUMBERS = count()

HOTEL = """
from datetime import timedelta

from amends import Guarantee, RunningSaga, Saga, Service, method
from definitions_test.v1.lodging_pb2 import PayRequest, PayResponse, Trip
from definitions_test.v1.lodging_pb2_grpc import LodgingServiceServicer

Pay = method(LodgingServiceServicer.Pay, PayRequest, PayResponse)
stays = Service("guarantees.Stays{number}")


class Lodging(LodgingServiceServicer):
    pass


@stays.saga(timeout=timedelta(minutes=1))
async def stay(saga: RunningSaga) -> None:
    await saga.pivot(Pay())
"""

DECLARED_SAGA = """
trip = Saga("trip", input=Trip)
trip.retriable("pay", Pay(), guarantee=Guarantee.KEY)
"""

NAME_CLASH = """
clash = Service("definitions_test.v1.Trip", barrier=False)


@clash.step
def ring() -> None: ...
"""


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])


def check(more):
    Path("hotel.py").write_text(HOTEL.format(number=next(NUMBERS)) + more)
    return CliRunner().invoke(app, ["check", "--strict", "hotel.py"])


def named_methods(more=""):
    result = check(more)
    assert result.exit_code == 0, result.output
    return re.findall(r"^Notice: \S+/(\w+) .*\[undeclared-guarantee\]$", result.stdout, re.MULTILINE)


def test_methods_are_named_except_lookups_and_streams():
    assert named_methods() == UNDECLARED


def test_method_that_a_declared_saga_calls_is_left_to_that_saga():
    assert named_methods(DECLARED_SAGA) == [name for name in UNDECLARED if name != "Pay"]


def test_accepted_method_is_left_out(accept_warnings):
    accept_warnings("undeclared-guarantee:FindStay")

    assert named_methods() == [name for name in UNDECLARED if name != "FindStay"]


@pytest.mark.parametrize("use", ["", "bell = Saga('bell', input=Trip)\nbell.retriable('ring', ring())"])
def test_service_that_cannot_be_derived_is_an_error_without_a_traceback(use):
    result = check(NAME_CLASH + use)

    assert result.exit_code == 1
    assert "cannot derive" in result.output

"""A step gets the value that plain Python would compute, or the field is refused by name."""

import re
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from amends._definition.parameters import Parameters
from amends._payloads.codec import Codec
from amends._payloads.value_types import BUILTIN
from tests.verification.differential import oracle
from tests.verification.differential.annotations import SCALARS
from tests.verification.differential.search import MismatchError, Tally, replay, search


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cases", [250, pytest.param(800, marks=pytest.mark.exhaustive)])
def test_generated_programs_agree_with_plain_python(cases):
    search(tally := Tally(), cases=cases, seed=1, shrink=False)
    assert tally.cases >= cases > tally.refused * 2


@pytest.mark.slow
def test_lost_field_is_reported_with_its_source_and_replays(monkeypatch):
    decode = Codec._decode_fields

    def without_text(*arguments):
        return {name: "" if isinstance(value, str) else value for name, value in decode(*arguments).items()}

    monkeypatch.setattr(Codec, "_decode_fields", without_text)
    with pytest.raises(MismatchError, match="class Alpha") as found:
        search(Tally(), cases=800, seed=1, shrink=False)

    token = re.search(r"--replay (\S+)\"", str(found.value))[1]
    with pytest.raises(MismatchError):
        replay(token, Tally())

    monkeypatch.undo()
    replay(token, tally := Tally())
    assert tally.cases > tally.mismatches == 0


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cases", [60, pytest.param(400, marks=pytest.mark.exhaustive)])
def test_generated_signatures_agree_with_plain_python(cases):
    search(tally := Tally(), cases=cases, seed=1, shrink=False, form="signatures")
    assert tally.cases >= cases > tally.refused * 8


@pytest.mark.slow
def test_swapped_arguments_are_reported_and_replay(monkeypatch):
    call = Parameters.call

    def reversed_call(self, function, declared, *payloads):
        return call(self, function, declared[::-1], *payloads)

    monkeypatch.setattr(Parameters, "call", reversed_call)
    with pytest.raises(MismatchError, match="async def flow") as found:
        search(Tally(), cases=400, seed=1, shrink=False, form="signatures")
    monkeypatch.undo()
    replay(re.search(r"--replay (\S+)\"", str(found.value))[1], tally := Tally())
    assert tally.cases > tally.mismatches == 0


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("cases", [120, pytest.param(800, marks=pytest.mark.exhaustive)])
def test_generated_statuses_agree_with_plain_python(cases):
    search(tally := Tally(), cases=cases, seed=1, shrink=False, form="statuses")
    assert tally.cases >= cases > tally.refused * 2


def test_generator_has_every_supported_scalar_type():
    assert {each.__name__ for each in BUILTIN} <= SCALARS.keys()


def test_oracle_tells_equal_values_apart_by_type_order_and_zone():
    values = [1, 1.0, True, [1], (1,), {1}, frozenset({1}), {1: 1}, {True: 1}]
    values += [{1: 1, 2: 2}, {2: 2, 1: 1}]
    zones = [UTC, timezone(timedelta(hours=1)), ZoneInfo("Europe/Berlin")]
    values += [datetime(2030, 1, 1, tzinfo=UTC).astimezone(zone) for zone in zones]
    assert len({repr(oracle.snapshot(each)) for each in values}) == len(values)

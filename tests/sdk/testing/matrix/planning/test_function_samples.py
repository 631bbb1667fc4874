"""A function's sample and its named cases need few runs, and the sample still finds a bug on any branch."""

import pytest

from benchmarks import claims
from tests.sdk.testing.matrix.bookings import bookings

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


def test_named_case_runs_only_the_path_in_its_name():
    worlds = []
    matrix = bookings(worlds)
    case = matrix.case("booking/vip/seat-rejected/standing-rejected/lounge/action/reply-lost")
    assert len(worlds) <= 7
    assert matrix.run(case).met


@pytest.mark.exhaustive
def test_sample_reaches_a_second_fallback_that_only_a_scenario_has():
    names = {case.name for case in bookings([]).sample()}
    path = "booking/vip/seat-rejected/standing-rejected"
    assert {f"{path}/lounge/compensation/reply-lost", f"{path}/amends_run/action/replayed"} <= names


def test_sample_has_every_fault_but_not_in_every_iteration():
    matrix = bookings([])
    sample = matrix.sample()
    assert {case.fault for case in sample} == {case.fault for case in matrix.cases()}

    crashed = {case.step for case in sample if case.fault == "participant-dies-before-reply"}
    assert crashed == {"remind", "seat", "standing", "lounge", "pay"}


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_sample_of_the_benchmark_is_small_and_passes():
    sample = claims.CLAIMS.sample()
    assert len(sample) < 200
    assert not [result.report() for result in map(claims.CLAIMS.run, sample) if not result.consistent]

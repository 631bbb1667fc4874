"""A failed case names its step, its fault and the failed check."""

from __future__ import annotations

import pytest

from tests.sdk.testing.matrix.faulty_shops import (
    MAY_REFUSE_TO_CAPTURE,
    WITHOUT_BARRIER,
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("matrix", "case", "step", "fault", "wrong"),
    [
        pytest.param(
            WITHOUT_BARRIER,
            "order/reserve/action/reply-lost",
            "reserve, action",
            "the work is done, and the first reply is lost",
            "2 active reservation rows",
            id="wrong-data",
        ),
        pytest.param(
            MAY_REFUSE_TO_CAPTURE,
            "order/capture/action/down-until-timeout",
            "capture, action",
            "the participant is down until the saga times out",
            "L1: the saga is RUNNING and never ends",
            id="never-ends",
        ),
    ],
)
def test_the_report_explains_the_failure(matrix, case, step, fault, wrong):
    assert matrix.run("order/no-fault").consistent
    result = matrix.run(case)
    assert result.met
    assert not result.consistent
    told = result.told()
    assert told.startswith(f"{case}: ")
    assert f"step    {step}" in told
    assert fault in told
    assert wrong in told

"""The fault matrix detects and explains each planted bug."""

from __future__ import annotations

import pytest

from amends.testing import FaultMatrix
from amends.testing._matrix.matrix import AnyMatrix
from bank.saga import transfer
from shop.saga import order
from tests.support.faults.bank_world import RENT
from tests.support.faults.planted import (
    EffectBeforeGuardWorld,
    IgnoresNullCompensationWorld,
    KeysInMemoryWorld,
    MayRefuseToCaptureWorld,
    RefundsEachTimeWorld,
    WithoutBarrierWorld,
)
from tests.support.faults.shop_world import TEAPOT

WITHOUT_BARRIER = FaultMatrix(order, input=TEAPOT, world=WithoutBarrierWorld)
KEYS_IN_MEMORY = FaultMatrix(order, input=TEAPOT, world=KeysInMemoryWorld)
REFUNDS_EACH_TIME = FaultMatrix(transfer, input=RENT, world=RefundsEachTimeWorld)
IGNORES_NULL_COMPENSATION = FaultMatrix(order, input=TEAPOT, world=IgnoresNullCompensationWorld)
MAY_REFUSE_TO_CAPTURE = FaultMatrix(order, input=TEAPOT, world=MayRefuseToCaptureWorld)
EFFECT_BEFORE_GUARD = FaultMatrix(order, input=TEAPOT, world=EffectBeforeGuardWorld)


@pytest.mark.parametrize(
    ("matrix", "case", "step", "fault", "wrong"),
    [
        pytest.param(
            WITHOUT_BARRIER,
            "order/reserve/action/reply-lost",
            "reserve, action",
            "the work is done, and the first reply is lost",
            "2 active reservation rows",
            id="no-barrier",
        ),
        pytest.param(
            KEYS_IN_MEMORY,
            "order/reserve/action/participant-dies-before-reply",
            "reserve, action",
            "the participant crashes before it replies",
            "2 active reservation rows",
            id="keys-in-memory",
        ),
        pytest.param(
            KEYS_IN_MEMORY,
            "order/reserve/action/duplicate-later",
            "reserve, action",
            "a copy of the request arrives after the saga's end",
            "2 active reservation rows",
            id="keys-in-memory-later",
        ),
        pytest.param(
            REFUNDS_EACH_TIME,
            "transfer/debit/compensation/reply-lost",
            "debit, compensation",
            "the work is done, and the first reply is lost",
            "the balance at bank-a is 12500, not 10000",
            id="refund-not-idempotent",
        ),
        pytest.param(
            IGNORES_NULL_COMPENSATION,
            "order/reserve/action/late-arrival",
            "reserve, action",
            "the first does after the saga's end",
            "1 active reservation rows",
            id="null-ignored",
        ),
        pytest.param(
            MAY_REFUSE_TO_CAPTURE,
            "order/capture/action/down-until-timeout",
            "capture, action",
            "the participant is down until the saga times out",
            "L1: the saga is RUNNING and never ends",
            id="refuses-behind-the-pivot",
        ),
        pytest.param(
            EFFECT_BEFORE_GUARD,
            "order/reserve/action/participant-dies-before-commit",
            "reserve, action",
            "the participant crashes",
            "pieces of stock are neither free nor held",
            id="effect-before-guard",
        ),
    ],
)
def test_a_planted_bug_is_found(matrix: AnyMatrix, case: str, step: str, fault: str, wrong: str) -> None:
    """The report names the step, fault and failed check. The baseline case passes."""
    assert matrix.run(matrix.cases()[0]).consistent
    result = matrix.run(case)
    assert result.met
    assert not result.consistent
    told = result.told()
    assert told.startswith(f"{case}: ")
    assert f"step    {step}" in told
    assert fault in told
    assert wrong in told

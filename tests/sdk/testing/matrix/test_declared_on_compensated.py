"""The fault matrix covers the `on_compensated` steps that a saga function declares."""

from datetime import timedelta

from amends import RunningSaga
from tests.sdk.testing import renewals


def test_fault_matrix_has_their_cases():
    async def sell(saga: RunningSaga, bill: renewals.Bill) -> None:
        await saga.call("seat", renewals.reserve(bill))
        await saga.pivot("pay", renewals.charge(bill))

    function, service = renewals.function_of(sell, timeout=timedelta(hours=1))
    function.on_compensated("sorry", renewals.send(function.input))
    matrix = renewals.matrix_of(function, service)

    for case, mail_count in (("no-fault", 0), ("sorry/action/reply-lost", 1), ("seat/action/abort-during", 1)):
        result = matrix.run(f"sell/{case}")
        assert result.consistent
        assert result.met
        assert len(renewals.mails) == mail_count

"""An application that never reads a saga's result still learns that an effect may remain."""

import logging
from datetime import timedelta

import pytest

from amends import Rejected, Retry, RunningSaga, Service, embedded


@pytest.mark.parametrize("is_lost", [True, False])
async def test_rollback_after_a_lost_reply_names_its_step_in_a_warning(is_lost, tmp_path, caplog):
    payments = Service("unproven.Payments", barrier=False)

    @payments.step(retry=Retry(maximum_attempts=1))
    async def charge(loses_reply: bool) -> str:
        if loses_reply:
            raise ConnectionResetError
        return "charge-1"

    @charge.compensate
    async def refund() -> None: ...

    @payments.saga(timeout=timedelta(minutes=5))
    async def order(saga: RunningSaga) -> None:
        await saga.call("deposit", charge(False))
        await saga.call(charge(is_lost))
        raise Rejected("cancelled")

    with caplog.at_level(logging.WARNING):
        async with embedded(f"sqlite:///{tmp_path / 'sagas.db'}", services=[payments], name="shop") as client:
            end = await client.run(order(), saga_id="order-1")

    warnings = [message for message in caplog.messages if "saga outcome is unproven" in message]
    assert end.unproven is is_lost
    assert len(warnings) == is_lost
    for warning in warnings:
        assert "order-1" in warning
        assert "may have missed the work" in warning
        assert "steps=charge " in warning.replace("'", "")

"""A node of 0.11.0 does not know that a function has rolled back past its pivot, so it must leave that saga alone."""

from datetime import timedelta

import grpc
import pytest

from amends import Rejected, RunningSaga, Service, embedded
from amends.v1.operator_service_pb2 import RerunSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.release import python_path
from tests.support.scenarios.processes import coordinator

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

bank = Service("compatibility.Bank", barrier=False)
HOUR = timedelta(hours=1)


@bank.step
async def transfer(is_declined: bool) -> None:
    if is_declined:
        raise Rejected("the account is closed")


@bank.saga(timeout=HOUR)
async def payout(saga: RunningSaga, is_declined: bool) -> None:
    await saga.pivot(transfer(is_declined))
    await saga.roll_back("the bank has returned it", reason="BANK_FAILED", undone="transfer")


@bank.saga(timeout=2 * HOUR)
async def parent(saga: RunningSaga) -> None:
    await saga.pivot(payout(is_declined=False))


async def test_older_node_reruns_only_the_declined_payout(release_0_11_0, postgres_database, running, tmp_path):
    calls = {"declined": payout(is_declined=True), "returned": payout(is_declined=False), "parent": parent()}
    async with embedded(postgres_database, services=[bank], name="bank") as client:
        for saga_id, call in calls.items():
            handle = await client.start(call, saga_id=saga_id)
            await handle.wait()

    settings = {"AMENDS_LEDGER_URL": postgres_database, "AMENDS_LEDGER_NAME": "bank"}
    node = await running(coordinator(tmp_path, PYTHONPATH=python_path(release_0_11_0), **settings))

    async with grpc.aio.insecure_channel(node.address) as channel:
        rerun = OperatorServiceStub(channel).RerunSaga
        await rerun(RerunSagaRequest(saga_id="declined", reason="again"))
        for saga_id in ("returned", "parent"):
            with pytest.raises(grpc.aio.AioRpcError, match="DATA_LOSS"):
                await rerun(RerunSagaRequest(saga_id=saga_id, reason="again"))

"""A node of the previous release keeps running its sagas while a node of this release takes retries."""

from dataclasses import dataclass
from datetime import timedelta

import grpc
import pytest

from amends import ParticipantServer, Saga, Service
from amends.v1.operator_service_pb2 import RetrySagaRequest
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.processes import coordinator
from tests.support.waiting import eventually

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

hotel = Service("upgrade.Hotel", barrier=False)
calls = []


@dataclass
class Stay:
    room: str


@hotel.step
async def book(stay: Stay) -> None:
    calls.append("book")


@book.compensate
async def cancel(stay: Stay) -> None:
    calls.append("cancel")


stay = Saga("stay", input=Stay, timeout=timedelta(hours=1))
stay.step("book", book(stay.input))
stay.wait_for("arrival", Stay)


async def test_a_saga_is_rewound_only_once_the_older_node_has_left(previous_release, postgres_ledger, tmp_path):
    """That node could not read the saga after a rewind. A longer timeout needs no new format."""
    older = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_ledger, PYTHONPATH=python_path(previous_release))
    rewind = RetrySagaRequest(saga_id="s", from_steps=["book"], reason="the wrong room")
    async with in_process_coordinator(tmp_path, ledger_url=postgres_ledger) as node:
        operator = OperatorClient(node)
        server = ParticipantServer("hotel", coordinator=node.address, stop_grace_s=0)
        server.add(hotel)
        async with server:
            await node.client.start(stay, Stay("7"), saga_id="s")
            await operator.once(lambda saga: len(saga.intents) == 2)

            await older.start()
            try:
                with pytest.raises(grpc.aio.AioRpcError, match="Finish the upgrade first"):
                    await operator.stub.RetrySaga(rewind)
                await operator.stub.RetrySaga(RetrySagaRequest(saga_id="s", restart_timeout=True))
            finally:
                await older.stop()

            await operator.stub.RetrySaga(rewind)
            await eventually(lambda: calls == ["book", "cancel", "book"], what="the second booking")

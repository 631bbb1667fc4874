"""A batch of declared payouts is cancelled at one node while another runs it, which may be of the previous release."""

import asyncio
import threading
from dataclasses import dataclass
from datetime import timedelta

import grpc
import pytest

from amends import Committed, ParticipantServer, Saga, Service
from amends._client.start_requests import start_request
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.support.release import python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.processes import coordinator
from tests.support.waiting import eventually

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

BOUND = timedelta(seconds=120)
IDS = [f"payout-{number}" for number in range(40)]


@dataclass
class Payout:
    id: str


class Bank:
    """Its payments block until `gate` is set, so the others wait for a thread."""

    def __init__(self, name):
        self.gate = threading.Event()
        self.debited = set()
        self.paid = []
        self.service = Service(name, barrier=False, timeout=2 * BOUND)

        @self.service.step
        async def debit(payout: Payout) -> None:
            self.debited.add(payout.id)

        @debit.compensate
        async def credit(payout: Payout) -> None:
            self.debited.remove(payout.id)

        @self.service.step
        def pay(payout: Payout) -> None:
            self.paid.append(payout.id)
            self.gate.wait(BOUND.total_seconds())

        self.saga = Saga("payout", input=Payout, timeout=10 * BOUND)
        self.saga.step("debit", debit(self.saga.input))
        self.saga.pivot("pay", pay(self.saga.input))


async def start_payouts(address, saga):
    """The SDK refuses a node of an older release, so this uses the stub."""
    async with grpc.aio.insecure_channel(address) as channel:
        stub = SagaServiceStub(channel)
        await stub.RegisterSagaDefinition(RegisterSagaDefinitionRequest(definition=saga.definition()))
        for saga_id in IDS:
            await stub.StartSaga(start_request(saga, Payout(saga_id), saga_id, None, None))


@pytest.mark.invariant("S10")
@pytest.mark.parametrize("release", ["Current", "Previous"])
async def test_only_the_payouts_that_refused_the_abort_are_paid(release, previous_release, postgres_ledger, tmp_path):
    bank = Bank(f"withdrawn.{release}Bank")
    code = {"PYTHONPATH": python_path(previous_release)} if release == "Previous" else {}
    owner = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_ledger, **code)
    async with in_process_coordinator(tmp_path, ledger_url=postgres_ledger) as node:
        server = ParticipantServer("bank", coordinator=node.address, stop_grace_s=0)
        server.add(bank.service)
        async with server:
            await server.announced()
            await owner.start()
            try:
                await start_payouts(owner.address, bank.saga)
                for saga_id in IDS:
                    await OperatorClient(node).once(lambda saga: saga.point_of_no_return_passed, saga_id)
                await eventually(lambda: bank.paid, what="a payment is running")

                aborts = await node.client.abort_all(definition="payout", reason="cancelled")
                await eventually(lambda: bank.debited == set(aborts.too_late), what="the others are credited")
                bank.gate.set()
                results = await asyncio.gather(*(node.client.handle(bank.saga, name).wait(BOUND) for name in IDS))
            finally:
                bank.gate.set()
                await owner.stop()

    committed = [saga_id for saga_id, result in zip(IDS, results, strict=True) if isinstance(result, Committed)]
    assert len(committed) < len(IDS)
    assert sorted(bank.paid) == sorted(committed) == sorted(aborts.too_late) == sorted(bank.debited)

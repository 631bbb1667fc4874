"""Support finds a saga by a label that its function has set, and finance by the time at which it ended."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Rejected, RunningSaga, Service, Signal, SyncRunningSaga
from amends.errors import UnreadableAnswerError
from amends.testing import OperatorRequiredError, Rehearsal, run
from amends.v1.operator_service_pb2 import PurgeSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub

pytestmark = pytest.mark.virtual_time

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)

bank = Service("labels.Bank", barrier=False)
settled = Signal("settled", bool)


@dataclass
class Payout:
    seller: str
    cents: int


@dataclass
class Refund:
    order: int


@bank.step(read_only=True)
async def transfer() -> str:
    await asyncio.sleep(2)
    return "t7"


@bank.saga(timeout=DAY, signals=[settled])
async def payout(saga: RunningSaga, request: Payout) -> None:
    saga.set_label("reference", await saga.call(transfer()))
    if not (await saga.receive(settled)).value:
        saga.set_label("bounced", "yes")
        raise Rejected("no such account", reason="BANK_FAILED")


@bank.saga(timeout=DAY)
def staged(saga: SyncRunningSaga) -> None:
    for stage in ("first", "second"):
        saga.set_label("stage", stage)
        saga.sleep("one", HOUR)
        saga.sleep("two", HOUR)


INVALID_LABELS = {
    "key": [("Bad Key", "x")],
    "long": [("long", "x" * 257)],
    "number": [("number", 7)],
    "nul": [("nul", "\0")],
    "surrogate": [("surrogate", "\ud800")],
    "many": [(f"key-{number}", "") for number in range(17)],
}


@bank.saga(timeout=DAY)
async def mislabelled(saga: RunningSaga, name: str) -> None:
    for key, value in INVALID_LABELS[name]:
        saga.set_label(key, value)


def rehearse(scene, **options):
    async def main():
        async with Rehearsal({"bank": [bank]}, **options) as rehearsal:
            return await scene(rehearsal, rehearsal.client)

    return run(main)


async def listed(client, **filters):
    return {saga.saga_id: saga async for saga in client.list(**filters)}


def test_waiting_saga_is_found_by_its_label_until_it_is_purged():
    async def scene(rehearsal, client):
        handle = await client.start(payout(Payout("ann", 500)), saga_id="p", labels={"seller": "ann"})
        await asyncio.sleep(1)
        assert not await listed(client, labels={"reference": "t7"})
        await asyncio.sleep(5)
        assert list(await listed(client, labels={"reference": "t7", "seller": "ann"})) == ["p"]

        await handle.signal(settled, False, event_id="event")
        await handle.wait()
        assert (await handle.get()).labels == {"seller": "ann", "reference": "t7", "bounced": "yes"}
        repeated = await client.start(payout(Payout("ann", 500)), saga_id="p", labels={"seller": "ann"})
        assert (await repeated.wait()).reason == "BANK_FAILED"

        await OperatorServiceStub(rehearsal.channel).PurgeSaga(PurgeSagaRequest(saga_id="p", reason="asked"))
        assert not await listed(client, labels={"reference": "t7"})
        with pytest.raises(UnreadableAnswerError, match="a purge has removed it"):
            handle.input(await handle.get(), Payout)

    rehearse(scene)


def test_replay_does_not_bring_an_old_value_back():
    async def scene(_, client):
        handle = await client.start(staged())
        return [saga.labels["stage"] async for saga in handle.watch() if saga.labels]

    stages = rehearse(scene)

    assert stages == sorted(stages)
    assert set(stages) == {"first", "second"}


@pytest.mark.parametrize("name", INVALID_LABELS)
def test_invalid_label_fails_the_run(name):
    async def scene(rehearsal, client):
        handle = await client.start(mislabelled(name))
        with pytest.raises(OperatorRequiredError) as raised:
            await rehearsal.settled(handle.saga_id)
        return raised.value.saga.dead_letters[0].last_error

    key, _ = INVALID_LABELS[name][-1]
    assert repr(key) in rehearse(scene, allow_failed_runs=True)


@bank.saga(timeout=DAY)
async def pay_seller(saga: RunningSaga, seller: str, cents: int) -> None:
    pass


def test_input_of_a_function_with_plain_parameters_has_a_field_for_each():
    async def scene(_, client):
        handle = await client.start(pay_seller("bakery", 500), saga_id="s")
        return handle.input((await listed(client))["s"], pay_seller.input_type)

    given = rehearse(scene)

    assert (given.seller, given.cents) == ("bakery", 500)


def test_failures_of_one_period_are_listed_with_their_inputs_and_reasons():
    async def scene(rehearsal, client):
        names = ("early", "failed", "aborted", "paid", "late", "open")
        handles = {name: await client.start(payout(Payout(name, 100)), saga_id=name) for name in names}

        async def finish(name):
            await asyncio.sleep(10)
            await handles[name].signal(settled, name == "paid", event_id="event")
            await handles[name].wait()
            await asyncio.sleep(10)

        await finish("early")
        since = rehearsal.now
        await finish("failed")
        await handles["aborted"].abort("the seller has left")
        await finish("paid")
        period = {"ended_since": since, "ended_until": rehearsal.now}
        await finish("late")

        assert set(await listed(client, **period)) == {"failed", "aborted", "paid"}
        assert "open" not in await listed(client, ended_until=rehearsal.now)
        failed = await listed(client, states=["failed"], **period)
        causes = {name: (saga.failure.reason, saga.failure.message) for name, saga in failed.items()}
        assert causes == {"failed": ("BANK_FAILED", "no such account"), "aborted": ("ABORTED", "the seller has left")}
        assert handles["failed"].input(failed["failed"], Payout) == Payout("failed", 100)
        with pytest.raises(UnreadableAnswerError, match="should be of type"):
            handles["failed"].input(failed["failed"], Refund)

    rehearse(scene)

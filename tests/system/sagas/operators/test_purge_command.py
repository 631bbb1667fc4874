"""`amends saga purge`, against an application that embeds its ledger."""

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta

import grpc
import pytest
from typer.testing import CliRunner

import amends
from amends import Committed, OutputPurgedError, Rejected, RunningSaga, Saga, Service
from amends.cli.app import app
from amends.v1.operator_service_pb2 import ListAuditEntriesRequest, RerunSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends_coordinator.engine.execution import supervisor
from tests.support.waiting import pause

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

HOUR = timedelta(hours=1)
ADA = {"customer": "ada"}


@dataclass
class Order:
    name: str
    is_declined: bool = False


shop = Service("purge.Shop", barrier=False)
charged = []


@shop.step
async def charge(order: Order) -> str:
    if order.is_declined:
        raise Rejected(f"the card of {order.name} is declined")
    charged.append(order.name)
    return f"receipt for {order.name}"


@shop.saga(timeout=HOUR)
async def pay(saga: RunningSaga, order: Order) -> str:
    return await saga.call("charge", charge(order), compensation=False)


payment = Saga("payment", input=Order)
payment.pivot("charge", charge(payment.input))

checkout = Saga("checkout", input=Order)
checkout.pivot("payment", payment(checkout.input))

delivery = Saga("delivery", input=Order, timeout=2 * HOUR)
delivery.pivot("payment", payment(delivery.input))
delivery.sleep("nap", HOUR)


@pytest.fixture
async def client(tmp_path):
    charged.clear()
    async with amends.embedded(f"sqlite:///{tmp_path}/ledger.db", services=[shop]) as embedded:
        yield embedded


@pytest.fixture
async def operator(client):
    async with grpc.aio.insecure_channel(client.target) as channel:
        yield OperatorServiceStub(channel)


async def purge(client, *arguments, exit_code=0):
    words = ["saga", "purge", *arguments, "--reason", "request 311", "--coordinator", client.target]
    result = await asyncio.to_thread(CliRunner().invoke, app, words)
    assert result.exit_code == exit_code, result.output
    return result.output


async def purged_ids(client):
    return {saga.saga_id async for saga in client.list() if saga.purged}


def rows_of(path):
    with closing(sqlite3.connect(path)) as ledger:
        tables = [name for (name,) in ledger.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        return repr([ledger.execute(f"SELECT * FROM {table}").fetchall() for table in tables])


async def test_filters_erase_one_customer_after_a_preview(client, operator, tmp_path):
    await client.run(checkout, Order("Ada Lovelace"), saga_id="a-1", labels=ADA)
    await client.run(pay, Order("Ada Lovelace", is_declined=True), saga_id="a-2", labels=ADA)
    await client.run(pay, Order("Grace Hopper"), saga_id="g-1", labels={"customer": "grace"})
    ids = {"a-1", "a-1~payment", "a-2"}

    assert "add --yes" in await purge(client, "--label", "customer=ada", exit_code=2)
    preview = await purge(client, "--label", "customer=ada", "--dry-run", "--yes")
    assert "    1 of checkout" in preview
    assert "3 sagas: 3 would be purged, 0 already purged, 0 refused" in preview
    assert await purged_ids(client) == set()

    output = await purge(client, "--label", "customer=ada", "--yes")
    assert "3 sagas: 3 purged" in output
    assert "keeps its id" in output
    assert await purged_ids(client) == ids

    rows = rows_of(tmp_path / "ledger.db")
    assert "Lovelace" not in rows
    assert "Hopper" in rows

    log = await operator.ListAuditEntries(ListAuditEntriesRequest())
    entries = [(entry.saga_id, entry.reason) for entry in log.audit_entries if entry.verb == "PurgeSaga"]
    assert sorted(entries) == [(saga_id, "request 311") for saga_id in sorted(ids)]


async def test_a_purged_id_never_runs_again(client):
    """S9. The wait also shows that the node has dropped its cached copy of the saga."""
    handle = await client.start(pay, Order("Ada"), saga_id="a-1")
    assert isinstance(await handle.wait(), Committed)

    await purge(client, "a-1", "--yes")

    with pytest.raises(OutputPurgedError):
        await handle.wait()
    with pytest.raises(OutputPurgedError):
        await client.run(pay, Order("Ada"), saga_id="a-1")
    assert charged == ["Ada"]
    assert "0 purged, 1 already purged" in await purge(client, "a-1", "--yes")


async def test_an_id_selects_descendants_and_reruns(client, operator):
    await client.run(checkout, Order("Ada", is_declined=True), saga_id="a-1")
    await operator.RerunSaga(RerunSagaRequest(saga_id="a-1", reason="test"))
    await client.handle(checkout, "a-1~re-run").wait()

    output = await purge(client, "a-1~re-run", "--yes")
    assert "1 left out: parents and originals, which may have copies (a-1)" in output
    assert await purged_ids(client) == {"a-1~re-run", "a-1~re-run~payment"}

    assert "4 sagas: 2 purged, 2 already purged" in await purge(client, "a-1", "--yes")


async def test_an_unfinished_saga_and_its_child_are_refused(client):
    await client.run(pay, Order("Ada"), saga_id="ended", labels=ADA)
    handle = await client.start(delivery, Order("Ada"), saga_id="sleeps", labels=ADA)
    async with asyncio.timeout(60):
        while "its parent sleeps has not finished" not in await purge(client, "--label", "customer=ada", exit_code=2):
            await pause()

    output = await purge(client, "--label", "customer=ada", "--yes", exit_code=1)

    assert "3 sagas: 1 purged, 0 already purged, 2 refused" in output
    assert "saga sleeps cannot be purged: it is RUNNING" in output
    assert await purged_ids(client) == {"ended"}
    assert (await handle.get()).labels == ADA


@pytest.mark.parametrize(
    ("arguments", "exit_code", "error"),
    [
        ((), 2, "Give either a saga's id or filters"),
        (("a-1", "--definition", "pay"), 2, "Give either a saga's id or filters"),
        (("--definition", "", "--since", "1h"), 2, "Invalid --definition: the value is empty"),
        (("a-1", "--rate", "0"), 2, "the rate must be a positive number"),
        (("",), 1, "saga_id"),
        (("a-2",), 1, "SAGA_NOT_FOUND"),
    ],
)
async def test_bad_input_erases_nothing(client, arguments, exit_code, error):
    await client.run(pay, Order("Ada"), saga_id="a-1")

    assert error in await purge(client, *arguments, "--yes", exit_code=exit_code)
    assert await purged_ids(client) == set()


async def test_a_restored_ledger_is_not_purged(tmp_path):
    url = f"sqlite:///{tmp_path}/ledger.db"
    async with amends.embedded(url, services=[shop]) as client:
        await client.run(pay, Order("Ada"), saga_id="a-1")

    async with amends.embedded(url, services=[shop], settings={"start_held": True}) as client:
        assert "held after a restore" in await purge(client, "a-1", "--yes", exit_code=1)
        assert await purged_ids(client) == set()


async def test_another_node_stops_serving_its_cached_copy(postgres_database, monkeypatch):
    async with (
        amends.embedded(postgres_database, services=[shop]) as first,
        amends.embedded(postgres_database, services=[shop]) as second,
    ):
        handle = await first.start(payment, Order("Ada"), saga_id="a-1")
        assert not (await handle.wait()).purged

        await purge(second, "a-1", "--yes")
        monkeypatch.setattr(supervisor, "ENDED_SAGA_S", 0)

        assert (await handle.wait()).purged

"""Retries on real nodes and ledgers: what stays readable, two nodes, a restore and the trace."""

import asyncio
import shutil
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta

import pytest
from sqlalchemy import NullPool, create_engine
from typer.testing import CliRunner

from amends import ParticipantServer, Rejected, RunningSaga, Saga, Service, current_step
from amends._client.start_requests import saga_and_input, start_request
from amends._definition.parameters import NO_INPUT
from amends.cli.app import app
from amends.v1.operator_service_pb2 import Hold, ReleaseHoldRequest
from amends.v1.saga_pb2 import OmittedPayload
from amends.v1.saga_service_pb2 import GetSagaPayloadRequest
from amends_coordinator.ledger.sql import schema
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.telemetry.receiver import receiver
from tests.support.waiting import eventually
from tests.system.sagas.repairs.trips import HOUR, assert_clean_commit, refusal, retry, shown, trouble

pytestmark = pytest.mark.slow

CARD = "canary-4111"
OLD_KEY = f"old {'A' * 43}="
NEW_KEY = f"new {'Q' * 43}="

bank = Service("repair.Bank", barrier=False)
calls = []


@dataclass
class Payment:
    amount: int
    card: str = field(default=CARD, repr=False)
    note: str = ""


@bank.step
async def charge(payment: Payment) -> None:
    calls.append(current_step().key.split("/", 1)[1].removeprefix("o/"))


@charge.compensate
async def refund(payment: Payment) -> None:
    calls.append(current_step().key.split("/", 1)[1].removeprefix("o/"))


@bank.step(read_only=True)
async def approve() -> None:
    if trouble:
        raise Rejected("the limit is reached", reason="LIMIT")


@bank.saga(timeout=HOUR, repair_timeout=HOUR)
async def purchase(saga: RunningSaga, payment: Payment) -> None:
    await saga.call(charge(payment))
    await saga.call(approve())


brief_purchase = Saga("brief_purchase", input=Payment, timeout=HOUR, repair_timeout=timedelta(seconds=4))
brief_purchase.step("charge", charge(brief_purchase.input))
brief_purchase.read_only("approve", approve())


@asynccontextmanager
async def bank_node(folder, **settings):
    async with in_process_coordinator(folder, **settings) as node:
        server = ParticipantServer("bank", coordinator=node.address, stop_grace_s=0)
        server.add(bank)
        async with server:
            await server.announced()
            yield node


async def start_and_stop(node, saga, payment):
    calls.clear()
    trouble.add("over the limit")
    handle = await node.client.start(saga, payment, saga_id="o")
    await OperatorClient(node, "o").once(lambda found: found.stopped)
    trouble.clear()
    return handle


def packed(payment):
    return start_request(*saga_and_input(purchase(payment), NO_INPUT), "o", None, None).input


def reencrypt(url, key_file):
    environment = {"AMENDS_LEDGER_URL": url, "AMENDS_ENCRYPTION_KEY_FILE": str(key_file)}
    result = CliRunner().invoke(app, ["key", "reencrypt"], env=environment)
    assert result.exit_code == 0, result.output


def dump(url):
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool)
    tables = schema.metadata.sorted_tables
    with engine.connect() as connection:
        return str([tuple(row) for table in tables for row in connection.execute(table.select())])


@pytest.mark.security
async def test_a_charge_and_its_refund_stay_readable_encrypted_and_masked(timeline_ledger, tmp_path):
    """S18."""
    url = timeline_ledger
    keys = tmp_path / "keys"
    keys.write_text(OLD_KEY)
    wrong = Payment(500, note="x" * 100_000)
    async with bank_node(tmp_path, ledger_url=url, encryption_key_file=str(keys)) as node:
        handle = await start_and_stop(node, purchase, wrong)
        masked_copy = (await shown(node)).input
        assert "as a masked copy would" in await refusal(retry(node, from_steps=["charge"], input=masked_copy))

        await retry(node, from_steps=["charge"], input=packed(replace(wrong, amount=50, note="")))
        await assert_clean_commit(handle)

    keys.write_text(f"{NEW_KEY}\n{OLD_KEY}")
    await asyncio.to_thread(reencrypt, url, keys)
    keys.write_text(NEW_KEY)
    async with in_process_coordinator(tmp_path, ledger_url=url, encryption_key_file=str(keys)) as node:
        saga = await shown(node)
        name = OmittedPayload.FromString(saga.rewound_intents[0].request.value).name
        request = (await node.sagas.GetSagaPayload(GetSagaPayloadRequest(saga_id="o", name=name))).payload
        await node.client.start(purchase, wrong, saga_id="o")

    rewound = [intent.idempotency_key.partition("o/")[2] for intent in saga.rewound_intents]
    assert rewound == ["charge/action", "approve/action", "charge/compensation"]
    assert calls == ["charge/action", "charge/compensation", "charge~2/action"]
    assert wrong.note.encode() in request.value
    assert CARD.encode() not in request.value + saga.SerializeToString()
    assert CARD not in dump(url)
    assert "the limit is reached" not in dump(url)


async def test_a_repeat_at_another_node_undoes_nothing_twice(postgres_ledger, tmp_path):
    async with (
        bank_node(tmp_path, ledger_url=postgres_ledger) as owner,
        in_process_coordinator(tmp_path, ledger_url=postgres_ledger) as other,
    ):
        handle = await start_and_stop(owner, purchase, Payment(50))

        await asyncio.gather(*(retry(node, from_steps=["charge"], request_id="7") for node in (other, owner, other)))

        await assert_clean_commit(handle)
        audit = await OperatorClient(other, "o").audit()
    assert calls == ["charge/action", "charge/compensation", "charge~2/action"]
    assert [entry.verb for entry in audit] == ["RetrySaga"]


async def test_a_restored_saga_that_is_stopped_waits_for_an_operator(tmp_path):
    """S12: it was retried after the backup, and has committed. Its rollback would refund a finished purchase."""
    live = tmp_path / "live"
    live.mkdir()
    async with bank_node(live) as node:
        await start_and_stop(node, brief_purchase, Payment(50))
    shutil.copytree(live, tmp_path / "backup")

    async with bank_node(tmp_path / "backup", start_held=True) as node:
        operator = OperatorClient(node, "o")
        await operator.stub.ReleaseHold(ReleaseHoldRequest(scope=Hold.SCOPE_EVERYTHING))
        saga = await operator.once(lambda found: found.unproven and not found.HasField("due_time"))
        assert saga.stopped

        await retry(node)
        await operator.wait_for_state("COMMITTED")
    assert calls == ["charge/action"]


@pytest.mark.telemetry
async def test_the_calls_before_and_after_a_retry_are_in_one_trace_although_it_is_not_sampled(tmp_path):
    async with (
        receiver() as sink,
        bank_node(tmp_path, otlp_endpoint=f"http://{sink.address}", trace_ratio=0) as node,
    ):
        handle = await start_and_stop(node, purchase, Payment(50))
        await retry(node, from_steps=["charge"])
        await assert_clean_commit(handle)
        await eventually(lambda: any(span.name.startswith("saga ") for span in sink.spans), what="the saga span")

    spans = sorted((span for span in sink.spans if "amends.attempt" in span.attributes), key=lambda span: span.end_ns)
    of_charge = [span["amends.direction"] for span in spans if span["amends.step"] == "charge"]
    assert of_charge == ["action", "compensation", "action"]
    assert len({span.trace_id for span in sink.spans}) == 1
    assert len({span.span_id for span in sink.spans}) == len(sink.spans)

"""Questions on real ledgers, through kills and restores."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing, suppress

import pytest
from msgspec.structs import replace

from amends import NoReplyError, ReplyTimeoutError, SagaClient, SignalRefusedError, SyncSagaClient
from amends._functions.api.inbox import Inbox
from amends.v1.operator_service_pb2 import ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import WaitSagaRequest
from amends_coordinator.ledger.sql import decode
from amends_coordinator.ledger.sql.ledger import SqlLedger
from amends_coordinator.ledger.sql.recent_sagas import MIN_INTENTS
from tests.support.release import migrate
from tests.support.scenarios import questions
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.operator_client import OperatorClient
from tests.support.scenarios.processes import Process
from tests.support.scenarios.questions import BOUND, Ticket, box_office, buy, cancel, close, printed, sell
from tests.support.scenarios.races import node_process
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

GUESTS = [f"guest-{number}" if number % 10 else f"tout-{number}" for number in range(200)]


async def answer(client, guest):
    while True:
        try:
            with suppress(ReplyTimeoutError):
                return await client.ask("s", buy, guest, event_id=guest, timeout=BOUND)
        except SignalRefusedError as error:
            return error.message


@pytest.mark.exhaustive
async def test_200_questions_get_their_own_answers_through_kills_and_repeats(postgres_database, tmp_path):
    await migrate(postgres_database, "")
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        nodes = [await enter(node_process(tmp_path, postgres_database)) for _ in range(2)]
        addresses = [",".join(node.address for node in order) for order in (nodes, nodes[::-1])]
        clients = [await enter(SagaClient(address)) for address in addresses]
        await enter(questions.serving_printer(addresses[0]))
        workers = [Process([questions.__name__, each], {}, tmp_path / "worker.log", forked=True) for each in addresses]
        for worker in workers:
            await worker.start()
            stack.push_async_callback(worker.stop)

        async def ask_all(guests, shift):
            return await asyncio.gather(*(answer(clients[(n + shift) % 2], guest) for n, guest in enumerate(guests)))

        handle = await clients[0].start(sell(), saga_id="s")
        async with asyncio.TaskGroup() as group:
            first = group.create_task(ask_all(GUESTS, 0))
            meanwhile = group.create_task(ask_all(GUESTS[:40], 1))
            for count, process in zip((10, 50, 90, 130), (nodes[0], workers[0], nodes[1], workers[1]), strict=True):
                await eventually(lambda count=count: len(printed) >= count, what=f"{count} tickets", bound_s=200)
                await process.kill()
                await process.start()

        answers = first.result()
        assert meanwhile.result() == answers[:40]
        await handle.signal(close)
        assert await handle.result(BOUND) == 180
        assert await ask_all(GUESTS[::9], 1) == answers[::9]

    sold = list(printed.values())
    assert sorted(sold) == sorted(guest for guest in GUESTS if guest.startswith("guest"))
    tickets = {guest: Ticket(guest, number, "canary") for number, guest in enumerate(sold, start=1)}
    assert answers == [tickets.get(guest, f"not for {guest}") for guest in GUESTS]


@pytest.mark.parametrize("count", [3, 30])
async def test_merged_signals_need_no_read_of_the_other_rows(tmp_path, monkeypatch, count):
    """S11: the rows that a load takes from memory equal the stored ones, also after a resent write."""
    decoded = []
    merges = []
    decode_intent = decode.intent
    append_command = SqlLedger.append_command

    async def merging(ledger, write, audit):
        # The signal looks as if it was decided two versions ago, when the next step had another position.
        steps = tuple(replace(step, position=1) for step in write.steps)
        merges.append((ledger, replace(write, seen_version=write.seen_version - 2, steps=steps), audit))
        return await append_command(*merges[-1])

    async def stay_alive(*_arguments):
        is_live.set()
        await asyncio.Event().wait()

    is_live = asyncio.Event()
    monkeypatch.setattr(Inbox, "receive", stay_alive)
    monkeypatch.setattr("amends._functions.runs.replaying_run.RUN_IDLE_TIMEOUT_S", 400)
    async with in_process_coordinator(tmp_path) as node, box_office(node.address):
        handle = await node.client.start(sell(), saga_id="s")
        await is_live.wait()
        monkeypatch.setattr(SqlLedger, "append_command", merging)
        for guest in GUESTS[:MIN_INTENTS]:
            await handle.signal(buy, guest, event_id=guest)

        monkeypatch.setattr(decode, "intent", lambda row: decoded.append(row) or decode_intent(row))
        for guest in GUESTS[-count:]:
            await handle.signal(buy, guest, event_id=guest)
        assert len(decoded) <= 200  # A load may overtake the reply to a write, and then reads every row.

        ledger, _, _ = merges[-1]
        remembered = await ledger.load("s")
        await append_command(*merges[-2])
        after_resend = await ledger.load("s")
        stored = (await ledger._load(["s"]))["s"]

    for loaded in (remembered, after_resend):
        assert loaded.saga.intents == stored.saga.intents
        assert list(loaded.saga.plan.added.values()) == list(stored.saga.plan.added.values())


async def test_question_that_a_restore_has_lost_does_not_get_the_next_ones_reply(tmp_path):
    backup = tmp_path / "backup.db"
    async with in_process_coordinator(tmp_path) as node, box_office(node.address):
        await node.client.start(sell(), saga_id="s")
        kept = await answer(node.client, "ann")
        await OperatorClient(node, "s").once(lambda saga: saga.suspended)
        with closing(sqlite3.connect(tmp_path / "ledger.db")) as source, closing(sqlite3.connect(backup)) as target:
            source.backup(target)
        await answer(node.client, "tout")

    restored = in_process_coordinator(tmp_path, ledger_url=f"sqlite:///{backup}", start_held=True)
    async with restored as node, box_office(node.address):
        assert await answer(node.client, "ann") == kept
        await node.client.signal("s", buy, "bob", event_id="bob")
        await OperatorServiceStub(node.channel).ReleaseHold(ReleaseHoldRequest(scope="SCOPE_EVERYTHING", reason="ok"))
        assert (await answer(node.client, "bob")).number == 2

        waited = await node.sagas.WaitSaga(WaitSagaRequest(saga_id="s", step="buy__reply_2", event_id="tout"))
        assert not waited.step.HasField("response")
        assert await answer(node.client, "tout") == "not for tout"


async def test_blocking_client_gets_answers_that_are_encrypted_and_then_purged(tmp_path):
    def ask(address):
        with SyncSagaClient(address) as client:
            handle = client.start(sell(), saga_id="s")
            assert handle.ask(buy, "ann", event_id="a", timeout=BOUND).code == "canary"
            with pytest.raises(SignalRefusedError, match="canary"):
                client.ask("s", buy, "tout-canary", event_id="b", timeout=BOUND)

    keys = tmp_path / "keys"
    keys.write_text(f"one {'A' * 43}=")
    coordinator = in_process_coordinator(tmp_path, encryption_key_file=str(keys), retention_s=0.1)
    async with coordinator as node, box_office(node.address):
        await asyncio.to_thread(ask, node.address)
        with closing(sqlite3.connect(tmp_path / "ledger.db")) as database:
            dump = "".join(database.iterdump()).lower()
        assert "buy__reply_2" in dump
        assert "canary" not in dump
        assert b"canary".hex() not in dump

        await node.client.signal("s", cancel)
        await OperatorClient(node, "s").once(lambda saga: saga.purged)
        with pytest.raises(NoReplyError):
            await answer(node.client, "ann")

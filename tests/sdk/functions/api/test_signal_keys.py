"""A signal that is sent to a key is taken once by the saga that holds the key, or is shown to an operator."""

import asyncio
import json
from dataclasses import dataclass
from uuid import UUID

import pytest

from amends import (
    Committed,
    CoordinatorUnavailableError,
    InvalidRequestError,
    Retry,
    RunningSaga,
    Signal,
    SignalConflictError,
    SignalNotExpectedError,
    StepFailed,
    SyncRunningSaga,
)
from amends._payloads import to_message
from amends.testing import Rehearsal
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest, SignalSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.ledger.memory.key_store import MemoryKeyStore
from amends_coordinator.ports.ledger import LedgerUnavailableError
from tests.sdk.functions.shop import MINUTE, Item, at, now_s
from tests.support.api.refusals import refused
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.virtual_time, pytest.mark.invariant("S3")]

scan = Signal("scan", str)
status = Signal("status", reply=str)


def tracking(shop, count=1, **options):
    """Return a function that ships for 10 s, and then takes `count` scans under the item's name."""

    @shop.saga(signals=[scan], **options)
    async def order(saga: RunningSaga, item: Item) -> str:
        parcel = await saga.call(shop.do(item.name, 10))
        events = [await saga.receive(scan, key=parcel.name, timeout=MINUTE) for _ in range(count)]
        return " ".join(event.value if event else "-" for event in events)

    return order


async def send(shop, function, value, key="tea", event_id=None):
    return await shop.rehearsal.client.signal(function, scan, value, key=key, event_id=event_id or value)


async def output(shop, handle):
    end = await shop.end(handle)
    assert isinstance(end, Committed)
    return end.output


def operator(shop):
    return OperatorServiceStub(shop.rehearsal.channel)


async def kept(shop, **fields):
    return (await operator(shop).ListKeptSignals(pb.ListKeptSignalsRequest(**fields))).kept_signals


async def redirect(shop, signal, **target):
    request = pb.RedirectKeptSignalRequest(kept_signal_id=signal.kept_signal_id, reason="typo", **target)
    return await operator(shop).RedirectKeptSignal(request)


@on_virtual_time
async def test_early_and_late_signals_are_taken_once_and_in_order(shop):
    order = tracking(shop, count=5)
    async with shop.started(order) as handle:
        for value in ("z", "m", "z", "a"):
            assert await send(shop, order, value) is None
        await at(20)
        for value in ("m", "late"):
            assert (await send(shop, "order", value)).saga_id == "s"

        assert await output(shop, handle) == "z m a late -"
        assert not await kept(shop)
        assert (await send(shop, order, "z")).saga_id == "s"
        taken = [(intent.key, intent.event_id) for intent in (await handle.get()).intents if intent.step == "scan-1"]
        assert taken == [("tea", "z")]


@on_virtual_time
async def test_signal_may_come_before_its_function_is_registered(shop):
    order = tracking(shop)
    async with Rehearsal({}) as shop.rehearsal:
        assert await send(shop, order, "a") is None
        assert len(await kept(shop)) == 1


@on_virtual_time
async def test_blocking_function_takes_a_kept_signal_without_waiting(shop):
    key = UUID(int=7)

    @shop.saga(signals=[scan])
    def order(saga: SyncRunningSaga, item: Item) -> str:
        saga.call(shop.do(item.name, 10))
        event = saga.receive(scan, key=key, timeout=0 * MINUTE)
        return event.value if event else "-"

    async with shop.started(order) as handle:
        await send(shop, order, "a", key=key)
        assert await output(shop, handle) == "a"


@pytest.mark.parametrize("second", [1, 20])
@on_virtual_time
async def test_signal_goes_only_to_a_wait_with_its_key_and_ids_count_per_key(shop, second):
    @shop.saga(signals=[scan])
    async def order(saga: RunningSaga, item: Item) -> str:
        await saga.call(shop.do(item.name, 10))
        waits = [saga.receive(scan, timeout=MINUTE), *(saga.receive(scan, key=key, timeout=MINUTE) for key in "ab")]
        return " ".join(event.value if event else "-" for event in await asyncio.gather(*waits))

    async with shop.started(order) as handle:
        await at(second)
        for key in "ba":
            await send(shop, order, key.upper(), key=key, event_id="delivered")
        assert await output(shop, handle) == "- A B"


@on_virtual_time
async def test_signal_by_saga_id_and_a_question_reach_a_wait_with_a_key(shop):
    @shop.saga(signals=[scan, status])
    async def order(saga: RunningSaga, item: Item) -> str:
        while status.matches(event := await saga.receive(scan, status, key=item.name)):
            await saga.reply(event, "on its way")
        return event.value

    async with shop.started(order) as handle:
        assert await handle.ask(status, event_id="1") == "on its way"
        with pytest.raises(InvalidRequestError, match="question"):
            await shop.rehearsal.client.signal(order, status, key="tea", event_id="2")
        await handle.signal(scan, "by id", event_id="1")
        assert await output(shop, handle) == "by id"


@on_virtual_time
async def test_second_saga_with_a_key_fails_and_names_the_holder(shop):
    order = tracking(shop)
    async with shop.started(order) as first:
        await at(1)
        second = await shop.rehearsal.client.start(order, Item(), saga_id="second")
        await at(30)
        await send(shop, order, "a")

        assert await output(shop, first) == "a"
        assert "saga s already holds this key" in (await second.get()).dead_letters[0].last_error


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("event_id", ["declined", "paid"], ids=["same id", "new id"])
@on_virtual_time
async def test_second_attempt_under_one_key_needs_a_check_and_its_signal_is_kept(shop, is_blocking, event_id):
    async def awaiting(saga: RunningSaga, item: Item) -> str:
        return (await saga.receive(refund, scan, key=item.name)).value

    def blocking(saga: SyncRunningSaga, item: Item) -> str:
        return saga.receive(refund, scan, key=item.name).value

    refund = Signal("refund", str)
    order = shop.saga(name="order", signals=[refund, scan])(blocking if is_blocking else awaiting)
    async with shop.started(order) as first:
        client = shop.rehearsal.client
        await send(shop, order, "declined")
        await shop.end(first)
        second = await client.start(order, Item(), saga_id="second")
        await at(60)

        assert (await send(shop, order, "declined")).saga_id == "s"
        for _ in range(2):
            assert await send(shop, order, "paid", event_id=event_id) is None
        await second.wait()

        assert [saga.saga_id async for saga in client.list(unchecked=True)] == ["second"]
        assert [saga.saga_id async for saga in client.list(key="tea")] == ["second", "s"]
        (signal,) = await kept(shop)
        assert (signal.event_id, signal.saga_id, signal.refusal_reason) == (event_id, "s", "SIGNAL_KEY_IN_USE")

        third = await client.start(order, Item("tea/2"))
        await redirect(shop, signal, key="tea/2")
        assert await output(shop, third) == "paid"


@on_virtual_time
async def test_list_finds_the_sagas_of_a_key_and_shows_it_beside_the_wait(shop):
    child = tracking(shop)

    @shop.saga(signals=[scan])
    async def parent(saga: RunningSaga, item: Item) -> str:
        await saga.receive(scan, key=item.name, timeout=0 * MINUTE)
        return await saga.pivot("child", child(item))

    async with shop.started(parent):
        client = shop.rehearsal.client
        await client.start(child, Item("tea "), saga_id="padded")
        await at(20)

        async def found(**filters):
            return {saga.saga_id: saga.activity async for saga in client.list(**filters)}

        assert (await found(key="tea")).keys() == {"s", "s~child"}
        assert await found(key="tea", definition="order") == {"s~child": "waiting for scan (key tea)"}
        assert await found(key="tea ") == {"padded": 'waiting for scan (key "tea ")'}
        assert await found(key=UUID(int=7)) == {}
        for missing in ("", None):
            with pytest.raises(InvalidRequestError, match="key"):
                await found(key=missing)


@on_virtual_time
async def test_kept_signals_are_filtered_by_key_name_and_time(shop):
    other = Signal("other", str)

    @shop.saga(signals=[scan, other])
    async def order(saga: RunningSaga, _item: Item) -> None:
        await saga.receive(scan, other)

    async with shop.started(order):
        for number, (signal, key) in enumerate([(scan, "a"), (scan, "b"), (scan, "b"), (other, "a"), (other, "b")]):
            await at(number)
            await shop.rehearsal.client.signal(order, signal, "", key=key, event_id=str(number))

        async def event_ids(**fields):
            return "".join(signal.event_id for signal in await kept(shop, **fields))

        assert await event_ids(key="a") == "03"
        assert await event_ids(key="a", definition_name="other") == ""
        assert await event_ids(step="other") == "34"
        assert await event_ids(step="other", page_size=1) == "3"
        assert await event_ids(latest_create_time=(await kept(shop))[1].create_time) == "01"


@on_virtual_time
async def test_child_claims_a_key_under_its_own_definition(shop):
    child = tracking(shop)

    @shop.saga(signals=[scan])
    async def parent(saga: RunningSaga, item: Item) -> str:
        own = await saga.receive(scan, key=item.name)
        return own.value + await saga.pivot("child", child(item))

    async with shop.started(parent) as handle:
        await send(shop, child, "child")
        await send(shop, parent, "parent ")
        assert await output(shop, handle) == "parent child"


@on_virtual_time
async def test_key_stays_with_its_saga_when_a_savepoint_is_undone(shop):
    @shop.saga(signals=[scan])
    async def order(saga: RunningSaga, item: Item) -> str:
        try:
            async with saga.savepoint():
                first = (await saga.receive(scan, key=item.name)).value
                await saga.call(shop.do("label", 10, is_refused=True))
        except StepFailed:
            pass
        return first + (await saga.receive(scan, key=item.name)).value

    async with shop.started(order) as handle:
        for value in "aab":
            await send(shop, order, value)
        assert await output(shop, handle) == "ab"


@on_virtual_time
async def test_step_may_send_to_the_key_of_its_own_saga(shop):
    @shop.service.step
    async def ship(item: Item) -> None:
        await send(shop, "order", "a", key=item.name)

    @shop.saga(signals=[scan])
    async def order(saga: RunningSaga, item: Item) -> str:
        await saga.receive(scan, key=item.name, timeout=MINUTE)
        await saga.pivot(ship(item))
        return (await saga.receive(scan, key=item.name)).value

    async with shop.started(order) as handle:
        assert await output(shop, handle) == "a"


@on_virtual_time
async def test_replay_with_another_key_fails_instead_of_taking_the_wrong_signal(shop):
    keys = ["a", "b"]

    @shop.saga(signals=[scan])
    async def order(saga: RunningSaga, _item: Item) -> str:
        return " ".join([(await saga.receive(scan, key=key)).value for key in keys])

    async with shop.started(order) as handle:
        await at(10)
        keys.reverse()
        await send(shop, order, "A", key="a")
        await at(40)
        assert "has another key than in the history" in (await handle.get()).dead_letters[0].last_error


@pytest.mark.parametrize("key", ["", None, 7, "x" * 257, "a\0b"])
@on_virtual_time
async def test_invalid_key_is_refused_on_both_sides(shop, key):
    @shop.saga(signals=[scan])
    async def order(saga: RunningSaga, _item: Item) -> str:
        return (await saga.receive(scan, key=key)).value

    async with shop.started(order) as handle:
        with pytest.raises(InvalidRequestError, match="key"):
            await send(shop, order, "a", key=key)
        await at(30)
        assert "key" in (await handle.get()).dead_letters[0].last_error


@on_virtual_time
async def test_sender_is_refused_unless_its_signal_can_be_kept(shop):
    order = tracking(shop)
    async with shop.started(order):
        client = shop.rehearsal.client
        for number in range(100):
            await send(shop, order, str(number), key="full")

        with pytest.raises(CoordinatorUnavailableError) as full:
            await send(shop, order, "one more", key="full")
        assert now_s() == 0  # A webhook must not wait for room.
        with pytest.raises(SignalConflictError):
            await send(shop, order, "other", key="full", event_id="0")
        with pytest.raises(InvalidRequestError, match="65536 bytes"):
            await send(shop, order, "x" * 65_537, event_id="large")
        with pytest.raises(InvalidRequestError, match="waits for"):
            await client.signal(order, "scan", Item(), key="tea", event_id="1")
        with pytest.raises(InvalidRequestError, match="event_id"):
            await client.signal(order, "scan", Item(), key="tea")

        assert full.value.reason == "TOO_MANY_KEPT_SIGNALS"
        assert await send(shop, order, "0", key="full") is None
        page = await operator(shop).ListKeptSignals(pb.ListKeptSignalsRequest(page_size=60))
        signals = [*page.kept_signals, *await kept(shop, page_token=page.next_page_token)]
        assert [signal.event_id for signal in signals] == [str(number) for number in range(100)]


@pytest.mark.parametrize("ending", ["commit", "rollback"])
@on_virtual_time
async def test_sender_is_refused_once_the_holder_has_ended(shop, ending):
    order = tracking(shop)
    async with shop.started(order) as handle:
        await at(20)
        if ending == "rollback":
            await handle.abort()
        await shop.end(handle)

        with pytest.raises(SignalNotExpectedError):
            await send(shop, order, "late")
        assert not await kept(shop)


@on_virtual_time
async def test_operator_redirects_a_signal_to_a_key_or_a_saga_or_discards_it(shop):
    order = tracking(shop, count=3)
    async with shop.started(order) as handle:
        for value in "abc":
            await send(shop, order, value, key="typo")
        a, b, c = await kept(shop, definition_name="order")
        assert (await redirect(shop, a, key="tea")).kept_signal.key == "tea"
        await at(20)

        assert await redirect(shop, b, saga_id="s") == pb.RedirectKeptSignalResponse(redirected=True)
        assert not (await redirect(shop, b, key="tea")).redirected
        discard = pb.DiscardKeptSignalRequest(kept_signal_id=c.kept_signal_id, reason="spam")
        assert [(await operator(shop).DiscardKeptSignal(discard)).discarded for _ in range(2)] == [True, False]

        assert await output(shop, handle) == "a b -"
        assert not await kept(shop)
        log = (await operator(shop).ListAuditEntries(pb.ListAuditEntriesRequest())).audit_entries
        commands = {(entry.verb, json.loads(entry.details_json).get("kept_signal_id")) for entry in log}
        assert {("RedirectKeptSignal", a.kept_signal_id), ("DiscardKeptSignal", c.kept_signal_id)} <= commands


@on_virtual_time
async def test_equal_signals_of_two_keys_both_count_when_they_are_redirected_to_one_saga(shop):
    order = tracking(shop, count=2)
    async with shop.started(order) as handle:
        for key in ("typo 1", "typo 2"):
            await send(shop, order, "delivered", key=key)
        for signal in await kept(shop):
            await redirect(shop, signal, saga_id="s")

        assert await output(shop, handle) == "delivered delivered"


@pytest.mark.parametrize("raise_if_ignored", [None, False])
@on_virtual_time
async def test_kept_signal_after_the_last_one_is_lost_unless_it_may_go_unused(shop, raise_if_ignored):
    order = tracking(shop)
    async with shop.started(order) as handle:
        await send(shop, order, "delivered")
        client = shop.rehearsal.client
        await client.signal(order, scan, "in transit", key="tea", event_id="1", raise_if_ignored=raise_if_ignored)

        assert await output(shop, handle) == "delivered"
        assert (await handle.get()).signal_lost == (raise_if_ignored is None)


@on_virtual_time
async def test_signal_that_a_saga_refuses_stays_listed_and_can_be_redirected_again(shop):
    order = tracking(shop)
    async with shop.started(order) as handle:
        await send(shop, order, "a", key="typo")
        await shop.end(handle)
        (signal,) = await kept(shop)

        left = (await redirect(shop, signal, key="tea")).kept_signal
        assert (left.saga_id, left.refusal_reason) == ("s", "SIGNAL_NOT_EXPECTED")

        other = await shop.rehearsal.client.start(order, Item("coffee"))
        await redirect(shop, signal, key="coffee")
        assert await output(shop, other) == "a"


@pytest.mark.parametrize("target", [{"key": "tea"}, {"saga_id": "s"}])
@on_virtual_time
async def test_refused_redirect_changes_nothing_and_the_audit_log_has_both_keys(shop, target):
    order = tracking(shop)
    async with shop.started(order) as handle:
        await send(shop, order, "a", key="coffee")
        await shop.end(handle)
        (signal,) = await kept(shop)

        await redirect(shop, signal, **target)

        assert await kept(shop) == [signal]
        assert await output(shop, await shop.rehearsal.client.start(order, Item("coffee"))) == "a"
        log = (await operator(shop).ListAuditEntries(pb.ListAuditEntriesRequest())).audit_entries
        details = {entry.verb: json.loads(entry.details_json) for entry in log}
        assert details["RedirectKeptSignal"]["from_key"] == "coffee"
        assert details["RedirectKeptSignal"]["to_key"] == target.get("key", "")
        assert details["RestoreKeptSignal"]["refused_by"] == "s"


@on_virtual_time
async def test_kept_signal_that_the_version_of_its_saga_refuses_does_not_block_the_claim(shop):
    @dataclass
    class Scan:
        place: int

    order = tracking(shop)
    newer = type(shop)()

    @newer.saga(name="order", signals=[changed := Signal("scan", Scan)])
    async def changed_order(saga: RunningSaga, item: Item) -> str:
        return str((await saga.receive(changed, key=item.name)).value)

    async with shop.started(order) as handle:
        await at(1)
        await send(shop, order, "a")
        client = shop.rehearsal.client
        await SagaServiceStub(shop.rehearsal.channel).RegisterSagaDefinition(
            RegisterSagaDefinitionRequest(definition=changed_order.definition())
        )
        await client.signal(changed_order, changed, Scan(7), key="tea", event_id="b")

        assert await output(shop, handle) == "a"
        assert [(signal.event_id, signal.refusal_reason) for signal in await kept(shop)] == [("b", "INVALID_PAYLOAD")]


@on_virtual_time
async def test_client_without_the_sdk_sends_to_a_key(shop):
    async with shop.started(tracking(shop)) as handle:
        sagas = SagaServiceStub(shop.rehearsal.channel)
        request = SignalSagaRequest(definition_name="order", step="scan", key="tea", event_id="1")
        request.payload.Pack(to_message(str, "a", "the scan"))

        assert (await sagas.SignalSaga(request)).kept
        request.saga_id = "s"
        assert (await refused(sagas.SignalSaga(request))).reason == "INVALID_REQUEST"
        assert await output(shop, handle) == "a"


def before_write(monkeypatch, number, interruption):
    """Await `interruption()` before this write of a drain. Each signal has two: its mark and its deletion."""
    replace = MemoryKeyStore.replace_kept_signal
    numbers = iter(range(1, 99))

    async def interrupted(*arguments):
        if next(numbers) == number:
            await interruption()
        return await replace(*arguments)

    monkeypatch.setattr(MemoryKeyStore, "replace_kept_signal", interrupted)


@pytest.mark.parametrize("number", [1, 2, 3, 4])
@pytest.mark.parametrize("fault", ["outage", "restart", "sender"])
@on_virtual_time
async def test_interrupted_drain_delivers_each_signal_once(shop, monkeypatch, fault, number):
    order = tracking(shop, count=3, retry=Retry())
    reached = asyncio.Event()

    async def interruption():
        reached.set()
        await asyncio.sleep(1)
        if fault == "outage":
            raise LedgerUnavailableError("down")

    before_write(monkeypatch, number, interruption)
    async with shop.started(order) as handle:
        for value in "ab":
            await send(shop, order, value)
        await reached.wait()
        if fault == "restart":
            shop.rehearsal.kill()
        elif fault == "sender":
            await send(shop, order, "b")

        assert await output(shop, handle) == "a b -"
        assert not await kept(shop)


@pytest.mark.parametrize(("number", "first", "second"), [(1, "b", "a"), (2, "a", "-")])
@on_virtual_time
async def test_redirect_during_a_drain_gives_the_signal_to_one_saga(shop, monkeypatch, number, first, second):
    order = tracking(shop)

    async def interruption():
        await redirect(shop, (await kept(shop))[0], key="coffee")
        if number == 1:
            await send(shop, order, "b")

    before_write(monkeypatch, number, interruption)
    async with shop.started(order) as handle:
        await send(shop, order, "a")
        assert await output(shop, handle) == first
        assert await output(shop, await shop.rehearsal.client.start(order, Item("coffee"))) == second


@on_virtual_time
async def test_abort_during_a_drain_leaves_the_signal_to_an_operator(shop, monkeypatch):
    order = tracking(shop)
    before_write(monkeypatch, 1, lambda: shop.rehearsal.client.abort("s"))
    async with shop.started(order) as handle:
        await send(shop, order, "a")
        await shop.end(handle)
        await at(60)

        assert [(signal.event_id, signal.saga_id) for signal in await kept(shop)] == [("a", "s")]


@on_virtual_time
async def test_signal_that_is_kept_just_after_the_claim_is_delivered_by_its_sender(shop, monkeypatch):
    keep = MemoryKeyStore.keep_signal

    async def slow(*arguments):
        await at(11)
        return await keep(*arguments)

    monkeypatch.setattr(MemoryKeyStore, "keep_signal", slow)
    order = tracking(shop)
    async with shop.started(order) as handle:
        await at(9)
        await send(shop, order, "a")
        assert await output(shop, handle) == "a"


@pytest.mark.parametrize("later_key", ["a", "b"])
@on_virtual_time
async def test_unseen_signal_of_a_cancelled_wait_passes_only_to_a_wait_with_its_key(shop, later_key):
    @shop.saga(signals=[scan])
    async def order(saga: RunningSaga, item: Item) -> str:
        abandoned = asyncio.create_task(saga.receive(scan, key="a"))
        await saga.call(shop.do(item.name, 10))
        abandoned.cancel()
        event = await saga.receive(scan, key=later_key, timeout=MINUTE)
        return event.value if event else "-"

    async with shop.started(order) as handle:
        await send(shop, order, "A", key="a")
        end = await shop.end(handle)

        assert end.output == ("A" if later_key == "a" else "-")
        assert (await handle.get()).signal_lost == (later_key == "b")


@on_virtual_time
async def test_kept_signal_that_its_saga_closes_or_never_takes_is_shown_to_an_operator(shop):
    @shop.saga(signals=[scan])
    async def order(saga: RunningSaga, item: Item) -> str:
        await saga.call(shop.do(item.name, 10))
        first = (await saga.receive(scan, key="a")).value
        saga.close(scan)
        assert await saga.receive(scan, key="b", timeout=MINUTE) is None
        return first

    async with shop.started(order) as handle:
        for key, value in ("a1", "a2", "b3"):
            await send(shop, order, value, key=key)
        await at(20)
        with pytest.raises(SignalNotExpectedError):
            await send(shop, order, "4", key="a")

        assert await output(shop, handle) == "1"
        assert (await handle.get()).signal_lost
        assert [(signal.event_id, signal.refusal_reason) for signal in await kept(shop)] == [
            ("3", "SIGNAL_NOT_EXPECTED")
        ]


@on_virtual_time
async def test_repeat_is_recognised_after_a_purge(shop):
    order = tracking(shop)
    async with shop.started(order) as handle:
        await send(shop, order, "a")
        await output(shop, handle)
        await operator(shop).PurgeSaga(pb.PurgeSagaRequest(saga_id="s", reason="test"))

        assert (await send(shop, order, "a")).purged
        with pytest.raises(SignalNotExpectedError):
            await send(shop, order, "b")

"""Storing the holders of signal keys, and the signals that are kept for them."""

import asyncio

import pytest
from msgspec.structs import replace

from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ledger.memory import key_store
from amends_coordinator.ledger.sql import signal_keys
from amends_coordinator.ports.ledger.filters import SagaFilter
from amends_coordinator.ports.ledger.signal_keys import CLOCK_SKEW_US, KeptSignal
from tests.coordinator.ledger.conformance.holds import audit
from tests.support.ledger.commands import put
from tests.support.ledger.sagas import after, new, saga

pytestmark = pytest.mark.conformance


def kept(signal_id, key="k", time=1, definition="order"):
    return KeptSignal(signal_id, definition, key, f"content of {signal_id}".encode(), after(time))


async def ids(ledger, limit=9, **options):
    return [signal.id for signal in await ledger.list_kept_signals(limit=limit, **options)]


@pytest.mark.invariant("S3")
async def test_key_has_one_holder(ledger):
    for saga_id in "ab":
        await ledger.start(new(saga(saga_id)))
    assert await ledger.key_holder("k") is None

    assert await ledger.claim_keys(["k"], "a") == {}
    assert await ledger.claim_keys(["k"], "a") == {}
    assert not await ledger.has_contender("k")
    for _ in range(2):
        assert await ledger.claim_keys(["k", "j"], "b") == {"k": "a"}

    assert await ledger.key_holder("k") == "a"
    assert await ledger.key_holder("j") == "b"
    assert await ledger.has_contender("k")
    assert not await ledger.has_contender("j")


async def test_one_of_two_sagas_gets_all_the_keys_that_both_claim_at_once(ledger):
    for saga_id in "ab":
        await ledger.start(new(saga(saga_id)))

    results = await asyncio.gather(ledger.claim_keys("jkl", "a"), ledger.claim_keys("lkj", "b"))

    assert sorted(map(len, results)) == [0, 3]


async def test_filter_by_key_finds_its_holder_and_its_contenders(ledger):
    for saga_id, digests in {"a": "jk", "b": "k", "c": "l"}.items():
        await ledger.start(new(saga(saga_id)))
        await ledger.claim_keys(digests, saga_id)

    async def found(digests, limit=9, before=None, **fields):
        wanted = SagaFilter(key_digests=frozenset(digests), **fields)
        page = await ledger.list_sagas(wanted, limit=limit, before=before)
        return [stored.saga.id for stored in page.sagas], page.next

    assert await found("jk") == (["b", "a"], None)
    assert await found("") == ([], None)
    assert await found("jk", states=frozenset({SagaState.COMMITTED})) == ([], None)
    assert await found("jk", parent_id="a") == ([], None)
    assert await found("jk", lock_id="account:1") == ([], None)
    first, cursor = await found("jkl", limit=2)
    assert first == ["c", "b"]
    assert await found("jkl", before=cursor) == (["a"], None)


async def test_key_outlives_a_purge_and_is_deleted_with_its_saga(ledger):
    ended = {"state": SagaState.COMMITTED, "due_time": None, "ended_time": after(1), "updated_time": after(1)}
    await put(ledger, replace(saga("a"), **ended))
    await ledger.start(new(saga("b")))
    await ledger.claim_keys(["j"], "b")
    await ledger.claim_keys(["k", "j"], "a")
    await ledger.keep_signal(kept("refused")._replace(holder_id="a", refusal="SIGNAL_NOT_EXPECTED"))

    assert await ledger.purge(ended_before=after(9), limit=9) == 1
    assert await ledger.key_holder("k") == "a"

    assert await ledger.delete_expired(["a"], written_before=after(9))
    assert await ledger.key_holder("k") is None
    assert not await ledger.has_contender("j")
    assert await ids(ledger) == ["refused"]


async def test_repeat_returns_the_first_signal(ledger):
    assert await ledger.keep_signal(kept("1")) == kept("1")
    assert await ledger.keep_signal(kept("1", time=5)._replace(content=b"other")) == kept("1")
    assert await ids(ledger) == ["1"]


async def test_signals_of_a_key_keep_their_order_whatever_the_clocks_say(ledger):
    for signal_id, time in (("c", 5), ("b", 5), ("a", 2)):
        await ledger.keep_signal(kept(signal_id, time=time))

    assert await ids(ledger, key_digest="k") == ["c", "b", "a"]


async def test_signals_of_different_keys_keep_their_order_unless_a_clock_is_far_ahead(ledger):
    await ledger.keep_signal(kept("future", "i")._replace(created_time=after(5) + CLOCK_SKEW_US))
    for signal in (kept("b", "k", time=5), kept("a", "j", time=2)):
        await ledger.keep_signal(signal)

    assert await ids(ledger) == ["b", "a", "future"]


async def test_list_is_filtered_and_paged(ledger):
    for signal in (kept("b", "k1"), kept("a", "k2"), kept("c", "k3", time=2, definition="rental")):
        await ledger.keep_signal(signal)

    assert await ids(ledger, limit=2) == ["a", "b"]
    assert await ids(ledger, after=(after(1), "a")) == ["b", "c"]
    assert await ids(ledger, definition_name="rental") == ["c"]
    assert await ids(ledger, id="b") == ["b"]
    assert await ids(ledger, key_digests={"k3", "k1"}) == ["b", "c"]
    assert await ids(ledger, key_digests=()) == []
    assert await ledger.kept_definitions() == ["order", "rental"]
    assert (await ledger.measure(after(9))).oldest_kept_time == after(1)


async def test_limits_refuse_only_new_signals(ledger, monkeypatch):
    for module in (key_store, signal_keys):
        monkeypatch.setattr(module, "KEPT_PER_KEY", 2)
        monkeypatch.setattr(module, "KEPT_PER_DEFINITION", 3)
    signals = [kept("1"), kept("2"), kept("3"), kept("4", "j"), kept("5", "i"), kept("6", "h", definition="rental")]

    stored = [await ledger.keep_signal(signal) for signal in (*signals, kept("1"))]

    assert [signal and signal.id for signal in stored] == ["1", "2", None, "4", None, "6", "1"]


@pytest.mark.invariant("S3")
async def test_only_one_of_a_delivery_and_a_redirect_gets_a_signal(ledger):
    seen = await ledger.keep_signal(kept("1"))
    changes = (seen._replace(holder_id="a"), seen._replace(key_digest="j", content=b"moved"), None)

    results = await asyncio.gather(*(ledger.replace_kept_signal(seen, change) for change in changes))

    assert sum(results) == 1
    winner = changes[results.index(True)]
    assert list(await ledger.list_kept_signals(limit=9)) == ([winner] if winner else [])


async def test_only_changes_are_audited_and_a_resend_changes_nothing(ledger):
    seen = await ledger.keep_signal(kept("1"))
    assert await ledger.replace_kept_signal(seen, None, audit(1))
    assert not await ledger.replace_kept_signal(seen, None, audit(2))

    await ledger.keep_signal(seen)

    assert await ledger.replace_kept_signal(seen, None, audit(1))
    assert await ids(ledger) == ["1"]
    assert (await ledger.list_audit_entries(None, limit=9, before=None)).entries == (audit(1),)

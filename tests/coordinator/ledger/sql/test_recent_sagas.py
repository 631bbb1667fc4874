"""Loads of a large saga that is getting commands."""

import sqlite3
from contextlib import closing

import pytest
from msgspec.structs import replace

from amends_coordinator.core.model.saga import IndexedIntents
from amends_coordinator.ledger.sql import decode
from amends_coordinator.ledger.sql.instants import instant_to_text
from amends_coordinator.ledger.sql.recent_sagas import RecentSagas
from tests.support.ledger.commands import cause, entry, put, write
from tests.support.ledger.databases import make_file, open_file
from tests.support.ledger.sagas import after, intent, saga, succeeded


@pytest.fixture
def decoded(monkeypatch):
    rows = []
    original = decode.intent
    monkeypatch.setattr(decode, "intent", lambda row: rows.append(row) or original(row))
    return rows


def with_done_items(count):
    items = (intent(f"reserve.{index}") for index in range(40))
    intents = tuple(succeeded(each, time=after(1)) if at < count else each for at, each in enumerate(items))
    return replace(saga("s"), intents=IndexedIntents.of([*saga("s").intents, *intents]), updated_time=after(count))


async def test_commands_and_decisions_need_no_read_of_all_intents(tmp_path, decoded):
    """S11: each load still returns the last write, whoever made it."""
    ledger = await open_file(make_file(tmp_path))
    try:
        await put(ledger, with_done_items(0))
        for count in range(1, 30):
            change = write(with_done_items(count), count + 1)
            await (ledger.append_command(change, entry("s", count)) if count % 2 else ledger.append(change))
            found = await ledger.load("s")
            assert found.saga == change.saga
            assert found.version == count + 2

        assert not decoded
        await ledger.request_abort("s", failure=cause(), audit=entry("s", 99))
        assert (await ledger.load("s")).saga.abort_requested
    finally:
        await ledger.close()


@pytest.mark.parametrize(
    "change", ["version = version + 1", f"updated_time = '{instant_to_text(after(9))}'"], ids=["peer", "restore"]
)
@pytest.mark.invariant("S11")
async def test_rows_that_another_process_wrote_are_read(tmp_path, change):
    """The ledger does not serve a saga from its cache after another connection has changed the saga's row."""
    ledger = await open_file(path := make_file(tmp_path))
    try:
        await put(ledger, with_done_items(0))
        await ledger.append_command(write(with_done_items(1), 2), entry("s", 1))
        with closing(sqlite3.connect(path)) as other:
            other.executescript(f"UPDATE intent SET last_error = 'new'; UPDATE saga SET {change}")
        assert {each.last_error for each in (await ledger.load("s")).saga.intents} == {"new"}
    finally:
        await ledger.close()


async def test_load_that_overtakes_the_end_of_a_write_looks_again(tmp_path, decoded, monkeypatch):
    ledger = await open_file(make_file(tmp_path))
    try:
        await put(ledger, with_done_items(0))
        await ledger.append_command(write(with_done_items(1), 2), entry("s", 1))
        change = write(with_done_items(2), 3)
        with monkeypatch.context() as unfinished:
            unfinished.setattr(RecentSagas, "add", lambda *_: None)
            await ledger.append_command(change, entry("s", 2))

        complete = RecentSagas.complete

        def finish_the_write(recent, head):
            found = complete(recent, head)
            recent.add(change.saga, 4)
            return found

        monkeypatch.setattr(RecentSagas, "complete", finish_the_write)
        assert (await ledger.load("s")).saga == change.saga
        assert not decoded
    finally:
        await ledger.close()


async def test_full_load_frees_the_copies_of_earlier_loads(tmp_path):
    """Each load has its own rows, but the cache counts the size of only one version."""
    ledger = await open_file(path := make_file(tmp_path))
    try:
        await put(ledger, with_done_items(0))
        await ledger.append_command(write(with_done_items(1), 2), entry("s", 1))
        for _ in range(3):
            with closing(sqlite3.connect(path)) as other:
                other.executescript("UPDATE saga SET version = version + 1")
            loaded = await ledger.load("s")

        assert list(ledger._recent._versions["s"]) == [loaded.version]
    finally:
        await ledger.close()

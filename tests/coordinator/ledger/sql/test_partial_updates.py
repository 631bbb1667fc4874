"""Partial updates based on the writer's cache of last writes."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from amends_coordinator.core.model.client import ClientSession
from amends_coordinator.core.model.ids import StepName
from amends_coordinator.core.model.links import Links
from amends_coordinator.core.model.saga import NO_INTENTS, IndexedIntents, Intent, Saga
from amends_coordinator.core.model.states import Direction
from amends_coordinator.ledger.sql import encode, schema
from amends_coordinator.ledger.sql.instants import optional_text
from amends_coordinator.ledger.sql.sqlite.direct import Guard
from amends_coordinator.ledger.sql.write import last_writes
from amends_coordinator.ledger.sql.write.batch import QueuedWrite
from amends_coordinator.ledger.sql.write.last_writes import LastWrites
from amends_coordinator.ports.ledger import LedgerUnavailableError, NewSaga, Write, WriteRefusedError
from amends_coordinator.sizes import state_bytes
from tests.support.ledger.databases import Fault, dialect, faulty, make_file, open_file, query
from tests.support.ledger.sagas import NODE, advanced, after, full, intent, new, saga, stored, write
from tests.support.waiting import eventually

NEVER_CHANGE = {"id", "plan", "input", "labels", "created_time", "traceparent", "tracestate", "baggage", "metadata"}
ROWS_OF_THEIR_OWN = {"intents"}


def rest_of_row(value: Saga) -> dict[str, object]:
    """Return the saga columns of a decision, except the progress columns."""
    _, row = encode.write_rows(write(value, 1), "", optional_text)[0]
    return {
        name: cell for name, cell in zip(encode.SAGA_CHANGES, row, strict=False) if name not in encode.SAGA_PROGRESS
    }


def is_progress_only(before: Saga, later: Saga) -> bool:
    return encode.write_rows(write(later, 1), "", optional_text, before)[0][0] is encode.PROGRESS


@pytest.mark.parametrize(
    "name", [name for name in Saga.__struct_fields__ if name not in NEVER_CHANGE | ROWS_OF_THEIR_OWN]
)
def test_partial_saga_update_loses_no_change(name: str) -> None:
    """S11: a partial update is used only if the other columns are unchanged."""
    before = replace(saga("order-1"), updated_time=after(1), progress_time=after(1), deadline_time=after(1))
    session = ClientSession(token="t", idle_timeout_us=1, active_time=after(1), node=NODE)
    change = {name: getattr(replace(full("order-1"), client=session, links=Links()), name)}
    later = replace(before, **change)
    assert later != before
    assert is_progress_only(before, later) is (rest_of_row(before) == rest_of_row(later))
    assert is_progress_only(before, before)


CHANGED_INTENT = replace(
    full("order-1").intents[0],
    step=StepName("ship"),
    direction=Direction.LOOKUP,
    method="shop.v1.ShopService/Find",
    request=b"other",
    created_time=after(10),
    updated_time=after(11),
)


def intent_row(value: Saga, before: Saga | None) -> tuple[encode.RowKind, dict[str, object]]:
    _, (kind, row) = encode.write_rows(
        Write(saga=value, seen_version=1, intents=(*value.intents,)), "", optional_text, before
    )
    return kind, dict(zip(kind.columns, row, strict=True))


def whole_row(value: Saga) -> dict[str, object]:
    kind, row = intent_row(value, None)
    assert kind is encode.INTENTS
    return row


@pytest.mark.parametrize("name", [name for name in Intent.__struct_fields__ if name not in encode.INTENT_KEY])
def test_partial_intent_update_loses_no_change(name: str) -> None:
    """S1, S11: a partial update is used only if the other columns are unchanged."""
    before = saga("order-1")
    change: dict[str, Any] = {name: getattr(CHANGED_INTENT, name)}  # Any: each field has a type of its own
    later = replace(before, intents=IndexedIntents.of([replace(before.intents[0], **change)]))
    written_ones = {*encode.INTENT_KEY, *encode.INTENT_CHANGES}  # the others stay as they were announced
    wanted = {column: cell for column, cell in whole_row(later).items() if column in written_ones}
    differing = {column for column, cell in wanted.items() if cell != whole_row(before)[column]}
    assert differing or name == "method"
    kind, row = intent_row(later, before)
    assert kind is (encode.SETTLED if differing <= {*encode.SETTLED_CHANGES} else encode.INTENTS)
    if kind is encode.SETTLED:
        assert whole_row(before) | row == whole_row(before) | wanted


@pytest.mark.parametrize("name", [None, *Intent.__struct_fields__])
def test_new_intent_constants_match_its_values(name: str | None) -> None:
    """S1: a new intent uses the constants only if they are correct."""
    change: dict[str, Any] = {} if name is None else {name: getattr(CHANGED_INTENT, name)}  # Any: as above
    value = replace(saga("order-1"), intents=IndexedIntents.of([replace(intent("reserve"), **change)]))
    kind, row = intent_row(value, replace(value, intents=NO_INTENTS))
    assert name is not None or kind is encode.ANNOUNCED
    with closing(sqlite3.connect(":memory:")) as database:
        constants = {column: database.execute(f"SELECT {sql}").fetchone()[0] for column, sql in kind.constants.items()}
    assert row | constants == whole_row(value)


def queued(content: NewSaga | Write) -> QueuedWrite:
    version = content.seen_version + 1 if isinstance(content, Write) else 1
    return QueuedWrite(Mock(), 0.0, content, content.saga.id, version, state_bytes(content.saga), 0)


def test_cached_payload_size_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_writes, "LAST_WRITES_BYTES", 10)
    last = LastWrites()
    first, second, large = (
        queued(write(replace(saga(f"order-{n}"), input=b"x" * n, intents=NO_INTENTS), 1)) for n in (4, 6, 11)
    )
    last.sent([first, second], "batch-1")
    assert last.was_sent(first, "batch-1")
    last.sent([second], "batch-2")  # the same saga is counted once
    assert last.was_sent(first, "batch-1")
    last.sent([large], "batch-3")
    assert not last.was_sent(first, "batch-1")
    assert not last.was_sent(second, "batch-2")
    assert last.was_sent(large, "batch-3")


def test_acknowledged_sagas_are_forgotten_by_the_number_of_their_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_writes, "ACKNOWLEDGED_WRITES_BYTES", 2_000)
    last = LastWrites()
    for name in "ab":
        last.stored([queued(write(saga(name), 1))], "batch-1")
    assert [last.before(write(saga(name), 2)) for name in "ab"] == [None, saga("b")]


def test_acknowledged_writes_never_displace_an_unacknowledged_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """S11: only the unacknowledged write can be resent."""
    monkeypatch.setattr(last_writes, "STORED_LIMIT", 1)
    monkeypatch.setattr(last_writes, "LAST_WRITES_BYTES", 2 * state_bytes(saga("a")))
    last = LastWrites()
    first, second, *others = (queued(write(saga(name), 1)) for name in "abcd")
    last.sent([first], "batch-1")
    last.stored(others, "batch-2")
    last.sent([second], "batch-3")
    assert last.was_sent(first, "batch-1")
    assert last.was_sent(second, "batch-3")
    assert last.before(write(saga("d"), 2)) is None


def test_unacknowledged_write_is_not_a_baseline() -> None:
    """S11: a resend is recognised, but the row's contents are unknown."""
    last = LastWrites()
    first = saga("order-1")
    decision = write(first, 1)
    last.sent([queued(new(first))], "batch-1")
    assert last.before(decision) is None
    last.stored([queued(new(first))], "batch-1")
    assert last.before(decision) is first
    assert last.before(write(first, 2)) is None, "somebody else has written the saga since"
    assert last.before(write(saga("order-1", time=after(9)), 1)) is None, "a new saga has the id of a deleted one"
    last.sent([queued(decision)], "batch-2")
    assert last.before(write(first, 2)) is None
    assert last.was_sent(queued(write(first, 1)), "batch-2")
    assert not last.was_sent(queued(write(first, 1)), "batch-1")
    assert not last.was_sent(queued(write(first, 2)), "batch-2")


def test_cache_keeps_only_newest_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_writes, "STORED_LIMIT", 2)
    last = LastWrites()
    starts = [new(saga(f"order-{number}")) for number in range(3)]
    for start in (starts[0], starts[1], starts[0], starts[2]):
        last.stored([queued(start)], "batch-1")
    known = [last.before(write(start.saga, 1)) is not None for start in starts]
    assert known == [True, False, True]


async def test_failed_write_is_not_a_baseline(tmp_path: Path) -> None:
    """S11: after a failed commit and an operator's write, the next row is written in full."""
    fault = Fault()
    path = make_file(tmp_path)
    ledger = await open_file(path, retry_timeout_s=0.2, factory=faulty(fault))
    value = saga("order-1")
    await ledger.start(new(value))
    passed = replace(advanced(value, "authorize", time=after(1)), point_of_no_return_passed=True)
    fault.before = 10**6
    with pytest.raises(LedgerUnavailableError):
        await ledger.append(write(passed, 1))
    fault.before = 0
    with closing(sqlite3.connect(path, timeout=10)) as outside, outside:
        outside.execute("UPDATE saga SET version = version + 1")
    again = replace(passed, updated_time=after(3))
    assert await ledger.append(write(again, 2)) == 3
    assert await ledger.load(value.id) == stored(again, 3)
    await ledger.close()


async def test_update_of_deleted_intent_is_refused(tmp_path: Path) -> None:
    """S11: the write is not acknowledged, and succeeds after a reload."""
    path = make_file(tmp_path)
    ledger = await open_file(path)
    value, other = saga("order-1"), saga("order-2")
    await ledger.start(new(value))
    await ledger.start(new(other))
    with closing(sqlite3.connect(path, timeout=10)) as outside, outside:
        outside.execute("DELETE FROM intent WHERE saga_id = 'order-1'")
    lost, kept = (advanced(each, "authorize", time=after(1)) for each in (value, other))
    answers = await asyncio.gather(ledger.append(write(lost, 1)), ledger.append(write(kept, 1)), return_exceptions=True)
    assert isinstance(answers[0], WriteRefusedError)
    assert "row was deleted" in str(answers[0])
    assert answers[1] == 2
    assert await ledger.load(other.id) == stored(kept, 2)
    await ledger.close()


async def test_columns_that_do_not_change_are_not_written(tmp_path: Path) -> None:
    path = make_file(tmp_path)
    ledger = await open_file(path)
    value = saga("order-1")
    await ledger.start(new(value))
    with closing(sqlite3.connect(path, timeout=10)) as outside, outside:
        outside.execute("CREATE TABLE touched (what TEXT)")
        outside.execute(
            "CREATE TRIGGER t AFTER UPDATE OF state ON saga BEGIN INSERT INTO touched VALUES ('state'); END"
        )
        outside.execute(
            "CREATE TRIGGER i AFTER UPDATE OF request ON intent BEGIN INSERT INTO touched VALUES ('request'); END"
        )
    moved = advanced(value, "authorize", time=after(1))
    assert await ledger.append(write(moved, 1)) == 2
    assert query(path, "SELECT count(*) FROM touched") == [(0,)]
    changed = replace(advanced(moved, "ship", time=after(2)), abort_requested=True)
    assert await ledger.append(write(changed, 2)) == 3
    assert query(path, "SELECT count(*) FROM touched") == [(1,)]
    assert await ledger.load(value.id) == stored(changed, 3)
    await ledger.close()


def test_index_conditions_need_no_temporary_table(tmp_path: Path) -> None:
    sqlite = dialect(make_file(tmp_path))
    engine = sqlite.writer_engine()
    written: list[str] = []
    with engine.connect() as connection:
        driver = connection.connection.driver_connection
        assert isinstance(driver, sqlite3.Connection)
        driver.execute("PRAGMA foreign_keys = OFF")
        driver.set_trace_callback(written.append)
        many, value = sqlite.bulk_statements(engine.dialect), saga("order-1")
        kind, row = encode.start_rows(new(value), "", optional_text)[0]
        many.insert(kind).run(connection, [row])
        for before in (value, None):
            kind, row = encode.write_rows(write(value, 1), "", optional_text, before)[0]
            many.update(kind).run(connection, [row])
        driver.set_trace_callback(None)
        steps = [row[1] for text in written for row in driver.execute(f"EXPLAIN {text}")]
    engine.dispose()
    assert len(written) == 3
    assert steps.count("IdxInsert") > 10
    assert "OpenEphemeral" not in steps


async def test_batch_mixes_new_and_existing_ids(tmp_path: Path) -> None:
    """S9, L2: existing sagas are kept and new ones get all their rows."""
    ledger = await open_file(make_file(tmp_path))
    await ledger.start(new(saga("order-1"), request="first"))
    begun = [asyncio.ensure_future(ledger.start(new(saga(f"order-{number}")))) for number in range(3)]
    await eventually(lambda: all(start.done() for start in begun), what="the starts")
    assert [start.result().started for start in begun] == [True, False, True]
    for start in begun:
        assert await ledger.load(start.result().stored.saga.id) == start.result().stored
    await ledger.close()


def test_guard_uses_primary_key(tmp_path: Path) -> None:
    engine = dialect(make_file(tmp_path)).writer_engine()
    asked: list[str] = []
    with engine.connect() as connection:
        driver = connection.connection.driver_connection
        assert isinstance(driver, sqlite3.Connection)
        driver.set_trace_callback(asked.append)
        guard = Guard(schema.saga)
        assert guard.fetch(connection, [("order-1", 1, NODE), ("order-2", 1, NODE)]) == {
            "order-1": None,
            "order-2": None,
        }
        found = [row[3] for row in driver.execute(f"EXPLAIN QUERY PLAN {asked[0]}")]
    engine.dispose()
    assert "SEARCH saga USING INDEX sqlite_autoindex_saga_1 (id=?) LEFT-JOIN" in found

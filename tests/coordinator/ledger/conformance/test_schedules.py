"""Storing the rows of schedules, and what their periods need to know of definitions and sagas."""

import asyncio
import dataclasses

import pytest
from msgspec.structs import replace

from amends._protocol.schedules import TICK_LABEL, Cron
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.engine.schedules.rules import new_row
from amends_coordinator.ledger.sql import schedules
from amends_coordinator.ports.ledger.defaults import Registrant
from amends_coordinator.ports.ledger.schedules import Source, Timing
from tests.coordinator.ledger.conformance.holds import HOLD, RESTORE, audit
from tests.support.ledger.sagas import DEFINITION, after, new, saga

pytestmark = pytest.mark.conformance

TIMING = Timing(expression="0 8 * * *", zone="Asia/Tokyo", catch_up_s=60.0, overlap=False)


def row(key, *, name="digest", source=Source.CLIENT, due=1, **fields):
    return replace(new_row(name, key), source=source, timing=TIMING, due_time=after(due), **fields)


def keys(rows):
    return [found.key for found in rows]


async def test_row_keeps_its_content(ledger):
    periods = tuple(Cron("digest", TIMING.expression, TIMING.zone).latest(2e9, 3))
    content = {"metadata": (("x-tenant", "ä"),), "cursor_s": 2e9, "service": "shop.Mail", "last_id": "digest-1"}
    (written,) = await ledger.put_schedules([row("Müller\0", queue=periods, open=periods[:1], **content)])

    assert await ledger.get_schedules([written.id, "digest/other"]) == {written.id: written}


@pytest.mark.invariant("S9")
async def test_one_of_two_writes_of_a_revision_wins_with_its_audit_entry(ledger):
    for revision in (0, 1):
        rivals = [row("acme", revision=revision, last_id=name) for name in "ab"]
        puts = (ledger.put_schedules([rival], audit(2 * revision + index)) for index, rival in enumerate(rivals))
        (winner,) = [written for result in await asyncio.gather(*puts) for written in result]

        assert winner.revision == revision + 1
        assert await ledger.get_schedules([winner.id]) == {winner.id: winner}
    assert len((await ledger.list_audit_entries(None, limit=9, before=None)).entries) == 2


async def test_deletion_needs_the_stored_revision(ledger):
    (written,) = await ledger.put_schedules([row("acme")])

    assert not await ledger.put_schedules([replace(written, revision=2, due_time=None)])
    assert await ledger.put_schedules([replace(written, due_time=None)])
    assert await ledger.first_schedule_time() is None


async def test_rows_are_due_in_the_order_of_their_times(ledger):
    await ledger.put_schedules([row("c", due=3), row("a", due=2), row("b", due=1), row("d", due=4)])

    assert await ledger.first_schedule_time() == after(1)
    assert keys(await ledger.due_schedules(after(3), 9)) == ["b", "a", "c"]
    assert keys(await ledger.due_schedules(after(3), 1)) == ["b"]


async def test_lists_and_counts_select_by_source_and_name(ledger):
    await ledger.put_schedules(
        [
            row(None, source=Source.CODE, waiting_time=after(1)),
            row(None, name="gone", source=Source.NONE),
            row("B"),
            row("a", source=Source.FOR_EACH, waiting_time=after(1)),
            row("b", source=Source.NONE),
            row("c", waiting_time=after(5)),
            row("a", name="digest-2"),
        ]
    )

    assert [found.id for found in await ledger.declared_schedules()] == ["digest"]
    assert keys(await ledger.key_schedules("digest", after="", limit=9)) == ["B", "a", "c"]
    assert keys(await ledger.key_schedules("digest", after="digest/B", limit=1)) == ["a"]
    assert await ledger.count_key_schedules() == {"digest": 2, "digest-2": 1}
    assert await ledger.count_key_schedules(waiting_before=after(5)) == {"digest": 1}


async def test_wake_reaches_every_waiting_row_or_those_from_the_future(ledger, monkeypatch):
    monkeypatch.setattr(schedules, "WAKE_BATCH", 2)
    waiting = [row(key, due=99, waiting_time=after(1)) for key in "abc"]
    await ledger.put_schedules([*waiting, row("ahead", due=99, updated_time=after(50)), row("resting", due=99)])

    await ledger.wake_schedules(after(2))
    woken = await ledger.due_schedules(after(2), 9)
    assert sorted(keys(woken)) == ["a", "b", "c"]
    assert {found.revision for found in woken} == {1}

    await ledger.wake_schedules(after(1), updated_after=after(9))
    assert keys(await ledger.due_schedules(after(1), 9)) == ["ahead"]


async def test_only_the_hold_of_a_restore_dates_it(ledger):
    await ledger.place_hold(HOLD, audit(1))
    assert await ledger.restored_time() == 0

    await ledger.place_hold(RESTORE, audit(2))
    await ledger.release_hold(RESTORE.key, audit(3))
    assert await ledger.restored_time() == RESTORE.created_time


async def test_versions_are_listed_by_their_last_registration_with_their_workers(ledger):
    for time, (version, worker_id) in enumerate([("1", "a"), ("2", "b"), ("1", "c"), ("1", ""), ("1", "c")]):
        definition = dataclasses.replace(DEFINITION, name="digest", version=version * 16, created_time=after(time))
        await ledger.put_definition(definition, registrant=Registrant(worker_id=worker_id))

    assert list((await ledger.registered_versions("digest")).items()) == [("1" * 16, ["c", "a"]), ("2" * 16, ["b"])]


async def test_sagas_of_keys_are_counted_by_period_and_state(ledger):
    for saga_id, period_id in {"a": "day-1", "b": "day-1", "c": "day-2", "d": "day-3"}.items():
        await ledger.start(new(replace(saga(saga_id), labels={TICK_LABEL: period_id})))

    counts = await ledger.count_key_sagas(DEFINITION.name, ["day-1", "day-2"])
    assert counts == {("day-1", SagaState.RUNNING, False): 2, ("day-2", SagaState.RUNNING, False): 1}
    assert not await ledger.count_key_sagas("other", ["day-1"])


async def test_states_of_periods_leave_out_missing_sagas(ledger):
    await ledger.start(new(saga("day-1")))

    assert await ledger.period_states(["day-1", "day-2"]) == {"day-1": (SagaState.RUNNING, False)}
    assert await ledger.period_states([]) == {}

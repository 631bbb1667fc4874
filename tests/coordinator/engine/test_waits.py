"""A wait says its present cause, and only a queue that stands still is stalled. The tests run in virtual time."""

import asyncio

import pytest

from amends import Saga
from amends_coordinator.ports.ledger.filters import SagaFilter
from amends_coordinator.ports.ledger.holds import HoldKey, HoldScope
from tests.coordinator.engine.cluster import ACTOR, in_cluster
from tests.coordinator.engine.mailroom import (
    DAY,
    HEAD,
    Letter,
    Mailroom,
    mail,
    recall,
    sale,
    send,
    start,
    write_count,
)
from tests.support.engine.running import LOST, NOT_SENT

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]

MINUTE_S = 60
HOLDS = {
    "participant": HoldKey(HoldScope.PARTICIPANT, "steps"),
    "definition": HoldKey(HoldScope.DEFINITION, "mail"),
    "everything": HoldKey(HoldScope.EVERYTHING),
}


async def stalled_ids(node, seconds=MINUTE_S):
    since = node.engine._context.clock.now() - seconds * 10**6
    wanted = SagaFilter(stalled_since=since, queues=node.engine.waits.queue_states(since))
    page = await node.ledger.list_sagas(wanted, limit=1_000, before=None)
    return sorted(stored.saga.id for stored in page.sagas)


async def gauge_s(node):
    oldest_time = (await node.engine.waits.measure()).oldest_stalled_time
    return 0 if oldest_time is None else (node.engine._context.clock.now() - oldest_time) / 1e6


async def causes(node, saga_id):
    """Return all that a reader is told about a saga's wait."""
    stored = await node.ledger.load(saga_id)
    waits = node.engine.waits
    texts = [text for call in stored.saga.pending for text in waits.of_call(stored.saga, call)]
    return " ".join([waits.of_saga(stored), *texts])


async def assert_drains_without_stalls(node, saga_ids, *, stale_text):
    await asyncio.sleep(5)
    for _ in range(20):
        await asyncio.sleep(0.7)
        assert await stalled_ids(node) == []
        assert await gauge_s(node) < 5
    assert not [text for saga_id in saga_ids if stale_text in (text := await causes(node, saga_id))]


@pytest.mark.parametrize("saga", [mail(), sale(then_mail=True)], ids=["first step", "later step"])
@in_cluster
async def test_queue_that_stands_still_is_stalled_at_every_node_without_a_write(cluster, saga):
    room = Mailroom(0)
    owner = await room.join(cluster)

    ids = await start(owner, saga, 8 * HEAD)
    reader = await room.join(cluster)
    await asyncio.sleep(10)
    assert await stalled_ids(reader) == []

    writes = write_count(cluster)
    await asyncio.sleep(MINUTE_S)
    for node in (owner, reader):
        assert await stalled_ids(node) == ids
        assert await gauge_s(node) == pytest.approx(70, abs=2)
        assert "none of these calls has been answered for" in await causes(node, ids[-1])
        (queue,) = await node.engine.waits.reports()
        assert queue.length == len(ids)
        assert queue.rate == 0

    assert write_count(cluster) == writes
    room.capacity = 1
    await assert_drains_without_stalls(reader, ids, stale_text="answered")


@in_cluster
async def test_report_gives_the_length_and_rate_of_a_queue_that_moves(cluster):
    node = await Mailroom(2).join(cluster)
    await start(node, mail(), 200)
    await asyncio.sleep(40.5)
    (queue,) = await node.engine.waits.reports()
    assert queue.length == pytest.approx(118, abs=2)
    assert queue.rate == pytest.approx(2, abs=0.1)
    assert node.engine._context.clock.now() - queue.oldest_time > 40 * 10**6 - 500_000
    await asyncio.sleep(70)
    assert await node.engine.waits.reports() == []
    assert cluster.store.nodes["node-0"].queues == ()


@pytest.mark.parametrize("scope", HOLDS)
@in_cluster
async def test_every_queued_saga_names_a_later_hold_and_none_does_after_its_release(cluster, scope):
    room = Mailroom(0)
    node = await room.join(cluster)

    ids = await start(node, mail(), 8 * HEAD)
    await node.engine.commands.place_hold(HOLDS[scope], ACTOR)
    for pause_s in (2, 2 * MINUTE_S):
        await asyncio.sleep(pause_s)
        assert all(["on hold" in await causes(node, saga_id) for saga_id in ids])
        assert await stalled_ids(node) == []
        assert await gauge_s(node) < 5

    assert sum(queue.length for queue in await node.engine.waits.reports()) == len(ids)
    room.capacity = 1
    await node.engine.commands.release_hold(HOLDS[scope], ACTOR)
    await assert_drains_without_stalls(node, ids, stale_text="on hold")


@in_cluster
async def test_sagas_that_met_a_hold_are_not_stalled_while_they_drain(cluster):
    node = await Mailroom(1).join(cluster)
    await node.engine.commands.place_hold(HOLDS["participant"], ACTOR)
    ids = await start(node, mail(), 8 * HEAD)
    await asyncio.sleep(2 * MINUTE_S)
    await node.engine.commands.release_hold(HOLDS["participant"], ACTOR)
    await assert_drains_without_stalls(node, ids, stale_text="on hold")


@in_cluster
async def test_held_call_beside_a_wait_for_a_signal_is_not_stalled(cluster):
    saga = Saga("approved", input=Letter, timeout=DAY)
    saga.step("send", send(Letter()), after=()).compensated_by(recall(Letter()), by_key=True)
    saga.wait_for("approval", Letter, after=())
    node = await Mailroom(1).join(cluster)
    await node.engine.commands.place_hold(HOLDS["participant"], ACTOR)
    await start(node, saga)
    await asyncio.sleep(20 * MINUTE_S)
    assert await gauge_s(node) <= MINUTE_S


@pytest.mark.exhaustive
@in_cluster
async def test_backlog_of_an_outage_is_stalled_until_it_drains(cluster):
    room = Mailroom(1)
    node = await room.join(cluster)
    answer = node.participants.answer
    node.participants.answer = lambda _: asyncio.sleep(0, NOT_SENT)
    ids = await start(node, mail(), 8 * HEAD)
    await asyncio.sleep(2 * MINUTE_S)
    assert await stalled_ids(node) == ids
    assert await gauge_s(node) > MINUTE_S
    node.participants.answer = answer
    await asyncio.sleep(5)  # the longest backoff
    await assert_drains_without_stalls(node, ids, stale_text=NOT_SENT.message)


@in_cluster
async def test_call_that_keeps_failing_is_stalled_although_its_queue_moves(cluster):
    room = Mailroom(1)
    node = await room.join(cluster)
    answer = node.participants.answer

    async def fail_first(request):
        return await asyncio.sleep(1, LOST) if request.saga_id == "s000" else await answer(request)

    node.participants.answer = fail_first
    await start(node, mail(), 8 * HEAD)
    await asyncio.sleep(15)
    assert await stalled_ids(node, 10) == ["s000"]


@in_cluster
async def test_backlog_names_a_participant_that_has_left(cluster):
    node = await Mailroom(0).join(cluster)
    ids = await start(node, mail(), 8 * HEAD)
    node.engine._context.directory.names["waiting.Post"] = []
    assert "no running participant serves waiting.Post" in await causes(node, ids[-1])


@in_cluster
async def test_saga_without_room_in_memory_says_so(cluster):
    node = await Mailroom(5).join(cluster, room=1)
    node.participants.answer = lambda _: asyncio.sleep(1_000)
    ids = await start(node, mail(), 3)
    await asyncio.sleep(6)
    assert "a coordinator that has room for it" in await causes(node, ids[-1])


@pytest.mark.parametrize("count", [3, 8 * HEAD])
@pytest.mark.parametrize(
    ("result", "cause"), [(NOT_SENT, "no answer"), (LOST, LOST.status_code)], ids=["down", "failing"]
)
@in_cluster
async def test_report_counts_the_calls_in_backoff(cluster, count, result, cause):
    node = await Mailroom(1_000).join(cluster)
    node.participants.answer = lambda _: asyncio.sleep(0.1, result)
    await start(node, mail(), count)
    await asyncio.sleep(5)
    for _ in range(20):
        await asyncio.sleep(0.13)
        (queue,) = await node.engine.waits.reports()
        assert count - (count > HEAD) <= queue.length <= count  # a queue is summarized only now and then
    assert count > HEAD or queue.waits_for == f"a retry; the last attempt got {cause}"

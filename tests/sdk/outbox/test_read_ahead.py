"""The relay reads keys before they have a slot, and forgets them when another relay may deliver them."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from amends._storage.outbox import lease
from amends._storage.outbox.store import Page, WaitingEvent
from amends.outbox import Event, PublisherUnavailableError, RelayOptions
from tests.support.waiting import eventually

pytestmark = pytest.mark.unit

HOUR = timedelta(hours=1)


class Outbox:
    """A database with one event for each key, and a broker that acknowledges them when the test says so."""

    def __init__(self, key_count):
        self.rows = dict.fromkeys(range(1, key_count + 1))
        self.read_numbers = []
        self.is_leased_elsewhere = False
        self.in_flight = []
        self.published = []

    async def run(self, work):
        await asyncio.sleep(0)
        return work(self)

    def acquire_lease(self, _holder, _lease_s):
        return not self.is_leased_elsewhere

    def page_after(self, _number, _limit):
        return Page(dict.fromkeys(map(str, self.rows), False), len(self.rows), max(self.rows, default=0))

    def events_of(self, keys, _limit):
        numbers = [int(key) for key in keys if int(key) in self.rows]
        self.read_numbers += numbers
        return [WaitingEvent(number=number, attempt_count=0, event=event_of(number)) for number in numbers]

    def delete_events(self, numbers):
        for number in numbers:
            self.rows.pop(number, None)

    async def publish(self, event):
        self.published.append(int(event.key))
        self.in_flight.append(asyncio.get_running_loop().create_future())
        await self.in_flight[-1]

    async def oldest_in_flight(self):
        await eventually(lambda: self.in_flight, what="an event is published")
        return self.in_flight.pop(0)


def event_of(number):
    return Event(
        event_id=str(number),
        topic="orders",
        key=str(number),
        type_name="",
        content_type="text/plain",
        payload=b"",
        headers={},
        saga_id=None,
        step=None,
        create_time=datetime.now(UTC),
    )


def relay_for(outbox, keys_at_once, poll_interval=timedelta(milliseconds=10)):
    options = RelayOptions(poll_interval=poll_interval, publish_timeout=HOUR, lease=2 * HOUR)
    return lease.RelayLease(
        holder="own",
        lease_end=asyncio.get_running_loop().time() + options.lease.total_seconds(),
        database=outbox,
        publisher=outbox,
        options=options,
        keys_at_once=keys_at_once,
        signal=asyncio.Event(),
        delivered=set(),
    )


async def test_freed_slot_needs_no_read_and_each_row_is_read_once():
    outbox = Outbox(key_count=12)
    working = asyncio.create_task(relay_for(outbox, keys_at_once=4).work())
    await eventually(lambda: len(outbox.in_flight) == 4, what="the slots are full")

    outbox.in_flight.pop(0).set_result(None)
    await eventually(lambda: len(outbox.published) == 5, what="the slot is passed on")
    assert outbox.read_numbers == list(range(1, 9))

    for _ in range(11):
        assert len(outbox.in_flight) <= 4
        (await outbox.oldest_in_flight()).set_result(None)
    await working

    assert outbox.read_numbers == list(range(1, 13))
    assert outbox.published == list(range(1, 13))


async def test_lost_lease_starts_no_key_that_was_read_ahead():
    outbox = Outbox(key_count=2)
    relay = relay_for(outbox, keys_at_once=1)
    working = asyncio.create_task(relay.work())
    await outbox.oldest_in_flight()

    outbox.is_leased_elsewhere = True
    relay._lease_end = asyncio.get_running_loop().time() + 60  # A renewal is due.
    with pytest.raises(lease.LeaseLostError):
        await working

    assert outbox.published == [1]


async def test_lease_is_renewed_during_deliveries_however_long_the_poll_interval_is():
    outbox = Outbox(key_count=2)
    relay = relay_for(outbox, keys_at_once=1, poll_interval=3 * HOUR)
    relay._lease_end -= HOUR.total_seconds() * 2 / 3 - 0.2  # A renewal is due in 0.2 s.
    first_end = relay._lease_end
    working = asyncio.create_task(relay.work())

    (await outbox.oldest_in_flight()).set_result(None)
    await outbox.oldest_in_flight()
    await eventually(lambda: relay._lease_end > first_end, what="the lease is renewed")

    working.cancel()
    await asyncio.wait([working])


async def test_key_is_read_again_after_the_lease_has_expired():
    outbox = Outbox(key_count=2)
    relay = relay_for(outbox, keys_at_once=1)
    working = asyncio.create_task(relay.work())
    first = await outbox.oldest_in_flight()

    relay._lease_end = 0
    del outbox.rows[2]  # Another relay has had the lease, and has delivered this event.
    await eventually(lambda: relay._lease_end, what="the lease is renewed")
    first.set_result(None)
    await working

    assert outbox.published == [1]


async def test_broker_outage_pauses_the_keys_that_were_read_ahead_and_loses_none():
    outbox = Outbox(key_count=2)
    working = asyncio.create_task(relay_for(outbox, keys_at_once=1).work())

    (await outbox.oldest_in_flight()).set_exception(PublisherUnavailableError("connection refused"))
    for _ in range(2):
        (await outbox.oldest_in_flight()).set_result(None)
    await working

    assert sorted(outbox.read_numbers) == [1, 1, 2, 2]
    assert outbox.rows == {}

"""Slots: waiting for a connection, slots that go stale during the commit, and stated rates."""

import asyncio
import socket
from contextlib import contextmanager
from dataclasses import replace

import pytest
from msgspec import structs

from amends._protocol import headers
from amends_coordinator.calls import participants
from amends_coordinator.calls.participants import MAX_UNCONNECTED_SLOTS, InstanceSlot
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.ports.connections import StaticConnection
from amends_coordinator.ports.participants import Full
from amends_coordinator.system import SystemClock
from tests.support.participant.attempts import caller_of
from tests.support.participant.desk import BlockingServer, Directory, calls, listening, request
from tests.support.waiting import eventually

GATE_S = 1_000
CALL = request("s", timeout_us=10**10)


class Clock(SystemClock):
    skipped_s = 0.0

    def elapsed_s(self):
        return super().elapsed_s() + self.skipped_s


@pytest.fixture
def directory():
    return Directory()


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
async def caller(directory, clock):
    async with caller_of(directory, connect_gate_s=GATE_S, clock=clock) as caller:
        yield caller
        assert all(load[1:] == (0, 0) for load in caller.adapter.loads())
        assert not caller.adapter._unconnected
        for connection in caller.adapter._channels._connections.values():
            assert not any([*connection.call_counts.values(), *connection.backpressure.in_flight.values()])


@pytest.fixture
async def desk():
    async with listening(open_desk()) as desk:
        yield desk


def open_desk(address=""):
    desk = BlockingServer(address)
    desk.gate.set()
    return desk


@contextmanager
def dead_address(*, accepts):
    """Yield an address that refuses connections, or accepts them and never replies."""
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if accepts:
            server.listen()
        yield f"127.0.0.1:{server.getsockname()[1]}"


async def connected_slot(caller, call=CALL):
    while type(slot := await caller.slot(call)) is not InstanceSlot:
        await caller.attempt(structs.replace(call, saga_id="connect"), slot)
    return slot


def has_failed(caller, directory):
    channels = caller.adapter._channels
    return channels.ready_to(directory.rows[0]) is None and not channels.connecting(directory.rows)


async def test_first_call_on_a_cold_channel_keeps_its_attempt(caller, directory, desk, monkeypatch):
    monkeypatch.setattr(participants, "CONNECT_WAIT_S", 30)
    directory.add("1", desk.address)
    assert (await caller.attempt(CALL, caller.reserve(CALL))).outcome is Outcome.SUCCEEDED


@pytest.mark.invariant("S13")
async def test_slow_connection_takes_the_attempts_back(caller, directory):
    """Calls that hold a slot while their connection never opens count as not sent, and wait for a slot again."""
    with dead_address(accepts=True) as address:
        directory.add("1", address)
        slots = [caller.reserve(CALL) for _ in range(MAX_UNCONNECTED_SLOTS)]
        assert caller.reserve(CALL).waits_for == "a connection to desk"
        answers = await asyncio.gather(*(caller.attempt(CALL, slot) for slot in slots))
        assert {(answer.outcome, bool(answer.full_limit)) for answer in answers} == {(Outcome.NOT_SENT, True)}
        assert caller.reserve(CALL, waited_s=0).waits_for == "a connection to desk"


@pytest.mark.invariant("S13", "L1")
async def test_call_waits_for_a_failed_channel_without_an_attempt_and_then_is_not_sent(caller, directory, clock):
    with dead_address(accepts=False) as address:
        directory.add("1", address)
        await eventually(lambda: has_failed(caller, directory), what="the connection is refused")
        assert caller.reserve(CALL).waits_for == "a connection to desk"
        clock.skipped_s = GATE_S
        assert isinstance(caller.reserve(CALL, waited_s=GATE_S - 1), Full)
        answer = await caller.attempt(CALL, caller.reserve(CALL, waited_s=GATE_S))
    assert answer.outcome == Outcome.NOT_SENT
    assert answer.full_limit == ""
    assert answer.message.startswith(f"no connection to {address} for desk.Desk")


async def test_wait_for_a_limit_does_not_shorten_the_wait_for_a_reconnection(caller, directory, clock):
    """S13: a backlog must not spend its attempts while a connection is replaced."""
    async with listening(open_desk()) as desk:
        directory.add("1", desk.address)
        (await connected_slot(caller)).release()
        clock.skipped_s = 2 * GATE_S
    await eventually(lambda: has_failed(caller, directory), what="the connection is lost")
    assert isinstance(caller.reserve(CALL, waited_s=2 * GATE_S), Full)
    async with listening(open_desk(desk.address)):
        assert (await caller.call(CALL)).outcome is Outcome.SUCCEEDED


async def test_slot_whose_connection_is_lost_sends_nothing(caller, directory):
    """S4: a call on the failed channel would be unknown."""
    async with listening(open_desk()) as desk:
        directory.add("1", desk.address)
        slot = await connected_slot(caller)
    await eventually(lambda: has_failed(caller, directory), what="the connection is lost")
    answer = await caller.attempt(CALL, slot)
    assert answer.outcome == Outcome.NOT_SENT
    assert answer.full_limit


async def test_slot_at_other_code_is_replaced(caller, directory, desk):
    directory.add("old", desk.address, code_version="1")
    slot = await connected_slot(caller)
    async with listening(open_desk()) as new:
        directory.add("new", new.address, code_version="2")
        routed = structs.replace(CALL, code_versions=frozenset("2"))
        (await connected_slot(caller, routed)).release()
        assert (await caller.attempt(routed, slot)).outcome is Outcome.SUCCEEDED
    assert "s" not in desk.begun
    assert "s" in new.begun


async def test_cancelled_call_and_repeated_release_leak_no_count(caller, directory):
    async with listening(BlockingServer()) as desk:
        directory.add("1", desk.address, capacity=1)
        (held,) = calls(caller, CALL)

        await eventually(lambda: desk.has_begun(1), what="the call arrives")
        held.cancel()
        await asyncio.wait([held])
        slot = caller.reserve(CALL)
        slot.release()
        slot.release()
        slot = caller.reserve(CALL)

        assert caller.reserve(CALL).waits_for == "room in the capacity of desk"
        slot.release()


async def turned_away(caller, desk, rate):
    """Return the reply that states a rate, and the longest pause that follows it."""
    slot = await connected_slot(caller)
    desk.full = ((headers.FULL, "mail"), (headers.RATE, rate))
    answer = await caller.attempt(CALL, slot)
    after = caller.reserve(CALL)
    assert answer.outcome == Outcome.NOT_SENT
    assert answer.full_limit == "mail"
    if isinstance(after, Full):
        return answer, after.delay_s
    after.release()
    return answer, 0


@pytest.mark.parametrize("instance_count", [1, 2])
async def test_stated_rate_lasts_until_a_redeploy(caller, directory, desk, instance_count):
    for number in range(instance_count):
        directory.add(str(number), desk.address)
    _, delay_s = await turned_away(caller, desk, "0.001")
    assert delay_s == pytest.approx(1_000 / instance_count, rel=0.05)
    directory.rows[0] = replace(directory.rows[0], instance_id="new")
    _, delay_s = await turned_away(caller, desk, "0.002")
    assert delay_s == pytest.approx(500 / instance_count, rel=0.05)


@pytest.mark.parametrize("rate", ["", "5/s", "0", "-1", "nan", "inf", "1e-300"])
async def test_invalid_rate_is_ignored(caller, directory, desk, rate):
    directory.add("1", desk.address)
    answer, delay_s = await turned_away(caller, desk, rate)
    assert answer.full_rate == 0
    assert delay_s < 1


async def test_rate_of_a_static_participant_is_ignored(caller, directory, desk):
    directory.add("static", desk.address, connection=StaticConnection(target=desk.address))
    _, delay_s = await turned_away(caller, desk, "0.001")
    assert delay_s < 1


async def address_at(caller, address_index):
    slot = await connected_slot(caller, structs.replace(CALL, address_index=address_index))
    slot.release()
    return slot.route.instance.address


async def test_call_with_an_address_index_waits_for_a_connection_and_for_room_there(caller, directory, desk):
    async with listening(open_desk()) as other:
        first, second = sorted([desk.address, other.address])
        directory.add("1", second, capacity=1)
        directory.add("2", first)
        assert [await address_at(caller, index) for index in (0, 1, 1, 2)] == [first, second, second, first]

        call = structs.replace(CALL, address_index=1)
        slot = caller.reserve(call)
        assert caller.reserve(call).waits_for == "room in the capacity of desk"
        slot.release()


async def test_call_with_an_address_index_skips_a_dead_instance(caller, directory, desk):
    with dead_address(accepts=False) as dead:
        directory.add("1", dead)
        directory.add("2", desk.address)
        assert [await address_at(caller, index) for index in (0, 1)] == [desk.address, desk.address]

"""Per-instance concurrency limits and the ramp."""

import asyncio

import pytest
from msgspec import structs

from amends._network.ramp import FREE_CALLS, RAMP_CALLS, STARVED_CALLS
from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.growing_saga import LAUNCH
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.ports.participants import CallRequest
from tests.support.participant.attempts import Caller, caller_of
from tests.support.participant.desk import LONG_US, BlockingServer, Directory, calls, listening, request
from tests.support.waiting import eventually, pause


async def waiting(
    participants: Caller, desk: BlockingServer, *requests: CallRequest
) -> list[asyncio.Task[AttemptResult]]:
    """Start calls at a full server and check that they wait."""
    made: list[asyncio.Task[AttemptResult]] = []
    for each in requests:
        made += calls(participants, each)
        await pause()
    assert not any(str(each.saga_id) in desk.begun for each in requests)
    return made


async def test_capacity_is_never_exceeded() -> None:
    """L2: thirty calls run three at a time."""
    directory = Directory()
    async with listening(BlockingServer()) as desk, caller_of(directory) as participants:
        directory.add("1", desk.address, capacity=3)
        made = calls(participants, *(request(f"s-{n:02}") for n in range(3)))
        await eventually(lambda: desk.has_begun(3), what="three are under way")
        made += await waiting(participants, desk, *(request(f"s-{n:02}") for n in range(3, 30)))
        assert participants.adapter.loads() == [("desk", 3, 27)]

        desk.gate.set()
        answers = await asyncio.gather(*made)

    assert {answer.outcome for answer in answers} == {Outcome.SUCCEEDED}
    assert desk.most_at_once == 3
    assert sorted(desk.begun) == [f"s-{n:02}" for n in range(30)]


async def test_restarted_instance_does_not_double_capacity() -> None:
    """L2: the killed process's registration is still listed next to the new one."""
    directory = Directory()
    async with listening(BlockingServer()) as desk, caller_of(directory) as participants:
        directory.add("killed", desk.address, capacity=2)
        directory.add("back", desk.address, capacity=2)
        made = calls(participants, *(request(f"s-{n}") for n in range(2)))
        await eventually(lambda: desk.has_begun(2), what="it is full")
        made += await waiting(participants, desk, *(request(f"s-{n}") for n in range(2, 6)))
        desk.gate.set()
        await asyncio.gather(*made)
    assert desk.most_at_once == 2


async def test_zero_capacity_means_unlimited_calls() -> None:
    directory = Directory()
    async with listening(BlockingServer()) as desk, caller_of(directory) as participants:
        directory.add("1", desk.address, capacity=0)
        made = calls(participants, *(request(f"s-{n}") for n in range(40)))
        await eventually(lambda: desk.at_once == 40, what="all are under way together")
        desk.gate.set()
        await asyncio.gather(*made)


async def test_a_full_instance_does_not_keep_others_waiting() -> None:
    """L2: calls go to an instance with free capacity, including one that registers while they wait."""
    directory = Directory()
    async with (
        listening(BlockingServer()) as hung,
        listening(BlockingServer()) as other,
        listening(BlockingServer()) as late,
        caller_of(directory) as participants,
    ):
        directory.add("1", hung.address, capacity=1)
        made = calls(participants, request("s-0"))

        await eventually(lambda: hung.at_once == 1, what="the first is full")
        directory.add("2", other.address, capacity=2)
        made += calls(participants, *(request(f"s-{n}") for n in range(1, 3)))
        await eventually(lambda: other.at_once == 2, what="the second has taken the others")
        made += await waiting(participants, hung, request("s-3"))
        directory.add("3", late.address, capacity=1)
        await eventually(lambda: late.at_once == 1, what="the third has taken the one that waited")
        for desk in (hung, other, late):
            desk.gate.set()
        answers = await asyncio.gather(*made)

    assert {answer.outcome for answer in answers} == {Outcome.SUCCEEDED}
    assert hung.begun == ["s-0"]
    assert late.begun == ["s-3"]


@pytest.mark.invariant("L2")
async def test_participants_have_capacities_of_their_own() -> None:
    directory = Directory()
    async with (
        listening(BlockingServer()) as hung,
        listening(BlockingServer()) as other,
        caller_of(directory) as participants,
    ):
        directory.add("1", hung.address, capacity=1, participant="hung")
        directory.add("1", other.address, capacity=1, participant="other")
        made = calls(participants, request("s-0", participant="hung"))

        await eventually(lambda: hung.at_once == 1, what="it is full")
        made += await waiting(participants, hung, *(request(f"s-{n}", participant="hung") for n in range(1, 5)))
        other.gate.set()
        (answer,) = await asyncio.gather(*calls(participants, request("t", participant="other")))
        assert answer.outcome is Outcome.SUCCEEDED

        for task in made:
            task.cancel()
        await asyncio.gather(*made, return_exceptions=True)


@pytest.mark.invariant("L2")
async def test_waiting_call_for_a_removed_service_is_not_sent() -> None:
    directory = Directory()
    async with listening(BlockingServer()) as desk, caller_of(directory) as participants:
        directory.add("1", desk.address, capacity=1)
        (first,) = calls(participants, request("s-0"))

        await eventually(lambda: desk.has_begun(1), what="it is full")
        gone, behind = await waiting(
            participants, desk, request("s-1", service="desk.Former"), request("s-2", timeout_us=2 * LONG_US)
        )
        directory.left.add("desk.Former")
        desk.gate.set()
        answers = await asyncio.wait_for(asyncio.gather(first, gone, behind), LONG_US / 2e6)

    assert [answer.outcome for answer in answers] == [Outcome.SUCCEEDED, Outcome.NOT_SENT, Outcome.SUCCEEDED]
    assert answers[1].message.startswith("participant desk doesn't serve desk.Former;")
    assert desk.begun == ["s-0", "s-2"]


async def test_burst_grows_by_one_ramp_per_round_trip() -> None:
    directory = Directory()
    count = FREE_CALLS + 4 * RAMP_CALLS
    async with listening(BlockingServer()) as desk, caller_of(directory) as participants:
        directory.add("a", desk.address, capacity=0)
        calls = asyncio.gather(*(participants.call(request(f"s{number}")) for number in range(count)))
        await eventually(lambda: desk.has_begun(count), what="every call")
        assert desk.pings >= 4
        desk.gate.set()
        assert {answer.outcome for answer in await calls} == {Outcome.SUCCEEDED}


async def test_slow_refusal_of_a_launch_does_not_spread_calls() -> None:
    """The worker may have held the launch because the node is slow."""
    directory = Directory()
    count = 4 * STARVED_CALLS
    async with listening(BlockingServer(is_starved=True)) as desk, caller_of(directory) as participants:
        directory.add("a", desk.address, capacity=0)
        made = calls(participants, structs.replace(request("first", service="desk.Limited"), step=LAUNCH))
        await eventually(lambda: desk.has_begun(1), what="the launch that was turned away")
        earlier_pings = desk.pings

        made += calls(participants, *(request(f"s{number}") for number in range(count)))
        await eventually(lambda: desk.has_begun(1 + count), what="every call")
        assert desk.pings == earlier_pings
        desk.gate.set()
        await asyncio.gather(*made)


async def test_slow_turn_away_spreads_the_calls_of_every_method() -> None:
    directory = Directory()
    count = 4 * STARVED_CALLS
    async with listening(BlockingServer(is_starved=True)) as desk, caller_of(directory) as participants:
        directory.add("a", desk.address, capacity=0)
        made = calls(participants, request("first", service="desk.Limited"))
        await eventually(lambda: desk.has_begun(1), what="the call that was turned away")
        made += calls(participants, *(request(f"s{number}") for number in range(count)))
        await eventually(lambda: desk.has_begun(1 + count), what="every call")
        assert desk.pings >= 4
        desk.gate.set()
        assert {answer.outcome for answer in await asyncio.gather(*made)} == {Outcome.SUCCEEDED}

"""A client reads a saga's typed status and its steps' reports, and never gets a value that misleads."""

import asyncio
from dataclasses import dataclass, field
from enum import Enum
from typing import get_args, get_type_hints

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from amends import (
    DefinitionError,
    RunningSaga,
    Saga,
    SagaNotFoundError,
    SagaStatus,
    SyncRunningSaga,
    current_step,
)
from amends._client.status import status_of
from amends.v1 import saga_pb2
from tests.sdk.functions.shop import HOUR, MINUTE, SECOND, Event, Item, Shop, at
from tests.support.virtual_time import on_virtual_time
from typed.v1.typed_pb2 import ChargeResponse

pytestmark = pytest.mark.virtual_time


@dataclass
class Phase:
    name: str


@dataclass
class Copied:
    percent: int = 0


@dataclass
class Card:
    number: str = field(repr=False)


@dataclass
class Paying:
    cards: list[Card] = field(default_factory=list)


def restore_step(shop):
    @shop.service.step(heartbeat=3 * SECOND, compensation=False)
    async def restore(item: Item) -> None:
        current_step().report(Copied(40))
        await current_step().report_while(asyncio.sleep(60))

    return restore


def waiting_with(shop, *statuses):
    """Return a function that publishes each status, and then waits for a signal."""

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for status in statuses:
            saga.set_status(status)
            await saga.wait_for("go", Event)

    return flow


@on_virtual_time
async def test_status_follows_steps_and_waits_and_has_no_value_after_the_end(shop):
    restore = restore_step(shop)

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        saga.set_status(Phase("restoring"))
        await saga.call(restore(item))
        saga.set_status(Phase("cooling"))
        await saga.sleep("cool", MINUTE)
        saga.set_status(Phase("done"))

    async with shop.started(flow) as handle:
        await at(30)
        restoring = await handle.status(Phase)
        await at(90)
        cooling = await handle.status(Phase)
        await shop.end(handle)
        ended = await handle.status(Phase)
        saga = await handle.get()

    assert restoring.state == "running"
    assert restoring.value == Phase("restoring")
    assert restoring.progress("restore", Copied) == Copied(40)
    assert cooling.value == Phase("cooling")
    assert cooling.progress("restore", Copied) is None
    assert ended == SagaStatus("committed")
    assert saga.status_json == ""


@on_virtual_time
async def test_blocking_function_publishes_a_typed_status(shop):
    @shop.saga()
    def flow(saga: SyncRunningSaga, item: Item) -> None:
        saga.set_status(Phase("approval"))
        saga.wait_for("go", Event)

    async with shop.started(flow) as handle:
        await at(30)
        assert await handle.status(Phase) == SagaStatus("running", Phase("approval"))


@on_virtual_time
async def test_declared_saga_has_reports_until_its_abort(shop):
    declared = Saga("declared", input=Item, timeout=HOUR)
    step = declared.step("restore", restore_step(shop)(declared.input))

    async with shop.started(declared) as handle:
        await at(30)
        running = await handle.status()
        await handle.abort()
        aborted = await handle.status()

    assert running.value is None
    assert running.progress(step, Copied) == Copied(40)
    assert aborted.state == "compensating"
    assert aborted.progress(step, Copied) is None


@on_virtual_time
async def test_replay_does_not_move_the_status_backwards(shop):
    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for number in range(4):
            saga.set_status(Copied(number))
            await saga.call(shop.do("copy"))
            await saga.sleep("replay", MINUTE)

    async with shop.started(flow) as handle:
        shown = [saga.status_json async for saga in handle.watch() if saga.status_json]

    assert shown == sorted(shown)
    assert len(set(shown)) == 4


@on_virtual_time
async def test_text_and_typed_status_replace_each_other(shop):
    async with shop.started(waiting_with(shop, Phase("first"), "second", Phase("third"))) as handle:
        seen = []
        for number in range(3):
            await asyncio.sleep(30)
            text = await handle.status()
            typed = await handle.status(Phase)
            seen.append((text.value, typed.value))
            await handle.signal("go", Event(str(number)))

    assert seen == [("Phase", Phase("first")), ("second", None), ("Phase", Phase("third"))]


async def writes_of(status_type):
    shop = Shop()

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        for name in ("first", "second"):
            saga.set_status(status_type(name))
            await saga.call(shop.do(name))
        saga.set_status(status_type("last"))
        await saga.sleep("replay", MINUTE)

    async with shop.started(flow) as handle:
        saga = await shop.rehearsal.settled(handle.saga_id)
    return saga.write_count, [str(entry.what) for entry in shop.rehearsal.journal]


@on_virtual_time
async def test_typed_status_adds_no_write_and_changes_no_timeline():
    assert await writes_of(Phase) == await writes_of(str)


@pytest.mark.parametrize(
    ("status", "error"),
    [
        (Phase("x" * 1_013), "the status has 1,025 bytes as JSON, and the limit is 1,024"),
        (Paying(), "the status is never masked, so Paying cannot have a sensitive field"),
        ({"name": "secret"}, "set_status() takes a str, a dataclass, a Pydantic model or a message, got dict"),
        (Phase, "set_status() takes a str, a dataclass, a Pydantic model or a message, got type"),
    ],
)
@on_virtual_time
async def test_invalid_status_fails_the_run(shop, status, error):
    letter = await shop.dead_letter(waiting_with(shop, status))

    assert error in letter.last_error


@on_virtual_time
async def test_status_at_the_limit_is_whole(shop):
    largest = Phase("x" * 1_012)

    async with shop.started(waiting_with(shop, largest)) as handle:
        await at(30)
        assert await handle.status(Phase) == SagaStatus("running", largest)


@on_virtual_time
async def test_long_text_is_cut_between_two_characters(shop):
    async with shop.started(waiting_with(shop, "é" * 129, "x" * 257)) as handle:
        await at(30)
        status = await handle.status()
        await handle.signal("go", Event("1"))
        await at(60)

    assert status.value == "é" * 128
    assert not shop.rehearsal.warnings


@on_virtual_time
async def test_unknown_saga_and_unsupported_class_are_errors(shop):
    async with shop.started(waiting_with(shop)):
        handle = shop.rehearsal.client.handle("flow", "unknown")

        with pytest.raises(SagaNotFoundError):
            await handle.status(Phase)
        with pytest.raises(DefinitionError, match="the class of a status"):
            await handle.status(dict)


def test_accepted_abort_reads_as_compensating_before_the_rollback_begins():
    saga = saga_pb2.Saga(state="STATE_RUNNING", abort_requested=True, failure={"reason": "ABORTED"}, status="building")
    saga.intents.add(step="restore", progress='{"percent": "40"}')

    assert status_of(saga, str) == SagaStatus("compensating")


def test_every_state_has_a_name():
    states = [status_of(saga_pb2.Saga(state=state), str).state for state in saga_pb2.Saga.State.values()[1:]]

    assert states == list(get_args(get_type_hints(SagaStatus)["state"]))


class Colour(Enum):
    RED = "red"


@dataclass
class Painted:
    colour: Colour = Colour.RED


def report_as(kind, text):
    saga = saga_pb2.Saga(state="STATE_RUNNING", intents=[{"step": "restore", "progress": text}])
    return status_of(saga, str).progress("restore", kind)


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (Copied, '{"percent": "40", "removed": true}', Copied(40)),
        (Copied, "{}", Copied(0)),
        (int, '"40"', 40),
        (str, '"halfway"', "halfway"),
        (ChargeResponse, '{"chargeId": "c1", "removed": 1}', ChargeResponse(charge_id="c1")),
        (Timestamp, '"1970-01-01T00:00:05Z"', Timestamp(seconds=5)),
    ],
)
def test_fields_match_by_name(kind, text, value):
    assert report_as(kind, text) == value


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (Phase, "{}"),
        (Copied, '{"percent": "many"}'),
        (Copied, '"halfway"'),
        (Copied, "not JSON"),
        (Painted, '{"colour": "BLUE"}'),
        (ChargeResponse, '"halfway"'),
        (int, '{"percent": "40"}'),
    ],
)
@pytest.mark.provokes("status-unreadable")
def test_value_that_does_not_fit_is_none_and_is_logged_once(kind, text, caplog):
    values = [report_as(kind, text) for _ in range(2)]

    assert values == [None, None]
    assert caplog.text.count("[status-unreadable]") == 1

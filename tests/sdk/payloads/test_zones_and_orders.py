"""A time keeps its offset, zone and fold, and a dict its order, in each position and through each way in."""

import asyncio
import json
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from typing import Any, TypedDict
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from amends import (
    DefinitionError,
    OffsetDatetime,
    RunningSaga,
    Saga,
    Service,
    Signal,
    TryLater,
    WrongMessageError,
    current_step,
)
from amends._payloads import from_message, message_class, to_message
from amends._payloads.class_json import from_public_json
from amends._payloads.codec import FieldCodec
from amends._payloads.public_json import public_json
from amends._protocol.payloads.marks import detach
from amends._protocol.payloads.value_marks import without_value_marks
from amends.cli.operator.errors import CommandError
from amends.cli.operator.python_text import python_text
from amends.testing import Rehearsal, run
from amends_coordinator.definitions.bindings import zones_and_orders
from amends_coordinator.definitions.payloads.repeats import is_repeat
from amends_coordinator.definitions.payloads.wire import request_to_send
from tests.support.definitions.recording import Cli, RecordingService, state

pytestmark = pytest.mark.unit

PACIFIC = ZoneInfo("America/Los_Angeles")
EVE = datetime(2026, 12, 31, 20, tzinfo=PACIFIC)
EVE_JSON = "2026-12-31T20:00:00-08:00[America/Los_Angeles]"
REPEATED_HOUR = datetime(2027, 11, 7, 1, 30, tzinfo=PACIFIC, fold=1)
SKIPPED_HOUR = datetime(2027, 3, 14, 2, 30, tzinfo=PACIFIC)
FIXED = datetime(2027, 1, 1, tzinfo=timezone(timedelta(hours=1)))
FIXED_JSON = "2027-01-01T00:00:00+01:00"
NAMED_OFFSET = datetime(2027, 1, 1, tzinfo=timezone(timedelta(hours=1), "CET"))
PLAIN = datetime(2027, 1, 1, tzinfo=UTC)
DOCUMENT = {"z": [{"b": 1.0, "a": 2**60}], "a": {"$int": {"y": 1, "x": 2}}}


class Window(TypedDict):
    start: int
    end: int


class Booking(BaseModel):
    at: datetime


@dataclass
class Sale:
    at: datetime


@dataclass
class Stamped:
    day: int

    def __post_init__(self):
        self.at = EVE


def holder(hint, *default):
    return make_dataclass("Holder", [("value", hint, *default)])


def sent(hint, value):
    message = message_class(hint).FromString(to_message(hint, value).SerializeToString())
    return from_message(hint, message)


def recorded(recorder):
    return repr([request.value for _, request in recorder.calls])


@pytest.mark.parametrize("hint", [datetime, OffsetDatetime])
@pytest.mark.parametrize("at", [EVE, REPEATED_HOUR, SKIPPED_HOUR, FIXED, NAMED_OFFSET, PLAIN], ids=str)
def test_time_arrives_as_it_was_sent(hint, at):
    assert repr(sent(hint, at)) == repr(at)


POSITIONS = {
    "field": (datetime, EVE, EVE_JSON),
    "text": (OffsetDatetime, EVE, EVE_JSON),
    "fold": (datetime, REPEATED_HOUR, "2027-11-07T01:30:00-08:00[America/Los_Angeles]"),
    "list": (list[datetime], [PLAIN, EVE, FIXED], ["2027-01-01T00:00:00Z", EVE_JSON, FIXED_JSON]),
    "dict": (dict[int, datetime], {10: EVE, 9: FIXED}, {"10": EVE_JSON, "9": FIXED_JSON}),
    "union": (datetime | int, EVE, EVE_JSON),
    "tuple": (tuple[int, datetime | None], (1, EVE), [1, EVE_JSON]),
    "class": (list[Sale], [Sale(EVE)], [{"at": EVE_JSON}]),
    "model": (Booking, Booking(at=EVE), {"at": EVE_JSON}),
    "nested dict": (list[dict[str, int]], [{"b": 1, "a": 2}], [{"b": 1, "a": 2}]),
    "json": (Any, [{"b": 1.0, "a": {"y": 2**60, "x": 0}}], [{"b": 1.0, "a": {"y": 2**60, "x": 0}}]),
    "json dict": (dict[str, Any], {"b": {"y": 1, "x": 2}, "a": 1}, {"b": {"y": 1, "x": 2}, "a": 1}),
}


@pytest.mark.parametrize("position", POSITIONS)
def test_input_binding_literal_and_output_keep_the_value(position):
    hint, value, typed = POSITIONS[position]
    kind = holder(hint)
    recorder = RecordingService()
    echo = recorder.step("echo", kind, kind, lambda request: request)
    saga = Saga("echo", input=kind, output=kind)
    bound = saga.read_only("bound", echo(kind(saga.input.value)))
    saga.read_only("literal", echo(kind(value)))
    saga.output(kind)(value=bound.response.value)

    for given in (kind(value), Cli(json.dumps({"value": typed}))):
        assert state(recorder.play(saga, given)) == "COMMITTED"
        assert recorded(recorder) == repr([value, value])
        assert repr(recorder.output.value) == repr(value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (time, time(1, 30, fold=1)),
        (time, time(9, tzinfo=NAMED_OFFSET.tzinfo)),
        (Any, DOCUMENT),
        (Window, {"end": 2, "start": 1}),
        (Window, {"start": 1, "end": 2}),
    ],
)
def test_other_values_keep_what_equality_ignores(hint, value):
    assert repr(sent(holder(hint), holder(hint)(value)).value) == repr(value)


def test_attribute_that_a_validator_sets_keeps_its_zone():
    assert repr(sent(Stamped, Stamped(1)).at) == repr(EVE)


def test_members_of_a_set_keep_their_own_zones():
    kind = holder(set[datetime])
    recorder = RecordingService()
    saga = Saga("sets", input=kind)
    saga.read_only("read", recorder.step("read", kind)(saga.input))

    for given in (
        kind({EVE, FIXED}),
        Cli(json.dumps({"value": [EVE_JSON, FIXED_JSON]})),
        Cli(json.dumps({"value": [FIXED_JSON, EVE_JSON]})),
    ):
        recorder.play(saga, given)
        [(_, request)] = recorder.calls
        assert repr(sorted(request.value)) == repr([FIXED, EVE])


@pytest.mark.parametrize("hint", [datetime, OffsetDatetime])
def test_fan_out_keeps_the_zone_of_each_item(hint):
    one = holder(hint)
    many = holder(list[hint])
    recorder = RecordingService()
    echo = recorder.step("echo", one, one, lambda request: request)
    saga = Saga("each", input=many, output=many)
    first = saga.for_each("first", saga.input.value, lambda at: echo(one(at)), kind="read_only")
    second = saga.for_each("second", first.responses, lambda item: echo(one(item.value)), kind="read_only")
    saga.output(many)(value=second.collect(lambda response: response.value))

    assert state(recorder.play(saga, many([EVE, PLAIN, FIXED]))) == "COMMITTED"
    assert repr(recorder.output.value) == repr([EVE, PLAIN, FIXED])


def test_items_of_a_fan_out_share_one_search_of_the_marks(monkeypatch):
    searches = Mock(wraps=zones_and_orders.field_marks)
    monkeypatch.setattr(zones_and_orders, "field_marks", searches)
    times = [EVE + timedelta(days=number) for number in range(20)]
    many = holder(list[datetime])
    recorder = RecordingService()
    sell = recorder.step("sell", Sale)
    saga = Saga("each", input=many)
    saga.for_each("sell", saga.input.value, lambda at: sell(Sale(at)), kind="read_only")

    recorder.play(saga, many(times))

    assert repr(sorted(request.at for _, request in recorder.calls)) == repr(times)
    assert searches.call_count == 1


def test_collections_of_references_and_literals_keep_zones_and_order():
    times = holder(list[datetime])
    named = holder(dict[str, datetime])
    recorder = RecordingService()
    saga = Saga("mixed", input=Sale)
    saga.read_only("list", recorder.step("times", times)(times([FIXED, saga.input.at])))
    saga.read_only("dict", recorder.step("named", named)(named({"z": FIXED, "a": saga.input.at, "m": PLAIN})))

    recorder.play(saga, Sale(EVE))

    assert recorded(recorder) == repr([[FIXED, EVE], {"z": FIXED, "a": EVE, "m": PLAIN}])


@pytest.mark.parametrize(("typed", "expected"), [("{}", EVE), ('{"value": "2027-01-01T00:00:00Z"}', PLAIN)])
def test_default_keeps_its_zone_and_lends_it_to_no_other_value(typed, expected):
    kind = holder(datetime, field(default=EVE))
    other = make_dataclass("Other", [("value", datetime, field(default=FIXED))])
    recorder = RecordingService()
    saga = Saga("defaults", input=kind)
    saga.read_only("read", recorder.step("read", other)(other(saga.input.value)))

    recorder.play(saga, Cli(typed))

    assert recorded(recorder) == repr([expected])


def test_zone_of_a_timestamp_default_does_not_change_the_version():
    def version(now):
        kind = holder(datetime, field(default_factory=lambda: now))
        step = Service("zones.Clock", barrier=False).step(annotated(lambda request: None, kind))
        saga = Saga("clock", input=Sale)
        saga.read_only("read", step.bind(kind)())
        return saga.definition()

    def annotated(function, kind):
        function.__name__ = "read"
        function.__annotations__ = {"request": kind, "return": None}
        return function

    assert version(EVE) == version(PLAIN)


def test_saga_function_gets_zones_from_its_input_steps_and_signals():
    service = Service("zones.Lessons", barrier=False)
    moved = Signal("moved", datetime)

    @service.step
    async def next_week(at: datetime) -> datetime:
        return at + timedelta(weeks=1)

    @service.saga(timeout=timedelta(hours=1), signals=[moved])
    async def plan(saga: RunningSaga, first: datetime) -> dict[str, datetime]:
        second = await saga.call(next_week(first), read_only=True)
        return {"second": second, "moved": (await saga.receive(moved)).value}

    async def scenario():
        async with Rehearsal({"lessons": [service]}) as rehearsal:
            handle = await rehearsal.client.start(plan(datetime(2027, 3, 10, 9, tzinfo=PACIFIC)))
            await handle.signal(moved, REPEATED_HOUR, event_id="1")
            return await handle.result()

    assert repr(run(scenario)) == repr({"second": datetime(2027, 3, 17, 9, tzinfo=PACIFIC), "moved": REPEATED_HOUR})


@pytest.mark.parametrize("position", POSITIONS)
def test_payload_repeats_the_one_that_was_stored_without_zones_and_orders(position):
    hint, value, _ = POSITIONS[position]
    kind = holder(hint)
    message = to_message(kind, kind(value))
    stored = without_value_marks(message)
    new_bytes, old_bytes = (each.SerializeToString(deterministic=True) for each in (message, stored))

    assert new_bytes != old_bytes
    assert from_message(kind, stored).value == value or position == "fold"  # Python never equates such times.
    assert is_repeat(message.DESCRIPTOR, old_bytes, new_bytes)
    # These are the bytes that another language reads, and that a barrier hashes.
    assert request_to_send(new_bytes, message.DESCRIPTOR)[0] == request_to_send(old_bytes, message.DESCRIPTOR)[0]


def test_value_without_zones_and_orders_has_the_bytes_of_a_sorted_one_in_utc():
    kind = holder(dict[str, datetime | int])
    whole = to_message(kind, kind({"b": EVE, "a": 1}))
    plain = to_message(kind, kind({"a": 1, "b": EVE.astimezone(UTC)}))

    assert without_value_marks(whole).SerializeToString(deterministic=True) == plain.SerializeToString(
        deterministic=True
    )


def test_marks_hold_no_key_of_a_dict():
    kind = holder(dict[str, datetime])

    assert b"secret" not in detach(to_message(kind, kind({"secret": EVE, "a": EVE}))).SerializeToString()


@pytest.mark.parametrize("position", POSITIONS)
def test_status_keeps_the_value(position):
    hint, value, _ = POSITIONS[position]
    kind = holder(hint)

    assert repr(from_public_json(kind, public_json(kind(value), "the status")).value) == repr(value)


def test_status_has_plain_times_for_other_languages():
    text = public_json(Sale(EVE), "the status")

    assert json.loads(text) == {"at": "2026-12-31T20:00:00-08:00", "@zones": {"/at": "America/Los_Angeles"}}


def test_status_that_is_one_time_keeps_its_zone():
    assert repr(from_public_json(datetime, public_json(EVE, "the status"))) == repr(EVE)


def test_checkpoint_and_child_saga_keep_the_zone():
    service = Service("zones.Archive", barrier=False)

    @service.step(heartbeat=timedelta(seconds=10))
    async def resume(at: datetime) -> datetime:
        if (last := current_step().last_checkpoint(datetime)) is not None:
            return last
        current_step().report(checkpoint=at)
        raise TryLater("continue in the next attempt")

    @service.saga(timeout=timedelta(hours=1))
    async def child(saga: RunningSaga, at: datetime) -> datetime:
        return await saga.pivot(resume(at))

    @service.saga(timeout=timedelta(hours=2))
    async def parent(saga: RunningSaga, at: datetime) -> datetime:
        return await saga.pivot(child(at))

    async def scenario():
        async with Rehearsal({"archive": [service]}) as rehearsal:
            return (await rehearsal.run(parent(EVE))).output

    assert repr(run(scenario)) == repr(EVE)


def test_history_without_zones_and_orders_replays(monkeypatch):
    service = Service("zones.Books", barrier=False)
    seen = []
    runs = []
    booked = asyncio.Event()

    @service.step
    async def book(times: dict[str, datetime]) -> None:
        seen.append(times)

    @service.saga(timeout=timedelta(hours=3))
    async def close(saga: RunningSaga, at: datetime) -> datetime:
        await saga.pivot(book({"b": EVE, "a": at}))
        runs.append(at)
        booked.set()
        await saga.sleep("upgrade", timedelta(hours=1))
        return at

    async def scenario():
        async with Rehearsal({"books": [service]}) as rehearsal:
            with monkeypatch.context() as release_0_11:
                release_0_11.setattr(FieldCodec, "value_marks", lambda *_, **__: [])
                handle = await rehearsal.client.start(close(FIXED), saga_id="year")
                await booked.wait()

            await rehearsal.restart("books")
            await rehearsal.client.start(close(FIXED), saga_id="year")
            return await handle.result()

    assert repr(run(scenario)) == repr(FIXED.astimezone(UTC))
    assert len(runs) > 1
    assert repr(seen) == repr([{"a": FIXED.astimezone(UTC), "b": EVE.astimezone(UTC)}])


def test_operator_sees_the_local_time_and_its_zone():
    assert python_text(to_message(Sale, Sale(EVE))) == f"Sale(at={EVE_JSON!r})"


class Seasonal(tzinfo):
    """A zone with rules but without an IANA name, as dateutil has them."""

    def utcoffset(self, at):
        return None if at is None else timedelta(hours=1 + (3 < at.month < 11))


def test_zone_that_no_reader_could_find_is_refused():
    with pytest.raises(DefinitionError, match=r"Sale\.at: a Seasonal has no name"):
        RecordingService().step("sell", Sale)(Sale(datetime(2027, 1, 1, tzinfo=Seasonal())))


def test_key_that_would_lose_its_zone_is_refused():
    with pytest.raises(WrongMessageError, match="a key would lose its time zone"):
        to_message(dict[OffsetDatetime, int], {EVE: 1})


@pytest.mark.parametrize(
    "key", [Booking(at=FIXED_JSON).at, NAMED_OFFSET, PLAIN.astimezone(ZoneInfo("UTC"))], ids=["pydantic", "CET", "UTC"]
)
def test_key_with_a_fixed_offset_keeps_that_offset(key):
    [arrived] = sent(dict[OffsetDatetime, int], {key: 1})

    assert arrived.isoformat() == key.isoformat()


@pytest.mark.parametrize(
    ("typed", "problem"),
    [
        ("2026-12-31T20:00:00-07:00[America/Los_Angeles]", "has another offset"),
        ("2026-12-31T20:00:00-08:00[America/Gotham]", "does not know the time zone"),
        ("2026-12-31T20:00:00-08:00[America]", "does not know the time zone"),
        ("2026-12-31T20:00:00[America/Los_Angeles]", "expected a time with its zone"),
    ],
)
def test_json_with_a_wrong_zone_is_refused(typed, problem):
    saga = Saga("sell", input=Sale)
    saga.read_only("sell", RecordingService().step("sell", Sale)(saga.input))

    with pytest.raises(CommandError, match=f"field at of .*{problem}"):
        Cli(json.dumps({"at": typed})).pack(saga.definition(), Sale)

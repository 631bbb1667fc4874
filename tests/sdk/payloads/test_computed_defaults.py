"""Each call gets its own timestamp, and a definition keeps a value that was passed. A generated id is never shared."""

import time
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from itertools import count
from secrets import token_hex
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

from amends import DefinitionError, Rejected, Saga, Service, nested
from amends._payloads import from_message, to_message
from amends.testing import Rehearsal, run
from tests.support.definitions.recording import Cli, RecordingService, numbers, state

pytestmark = [pytest.mark.unit, pytest.mark.slow]

ticks = count()


def now():
    """Return a later time on each call."""
    return datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=next(ticks))


@dataclass
class Order:
    text: str


@dataclass
class Note:
    text: str
    at: datetime = field(default_factory=now)


class NoteModel(BaseModel):
    text: str
    at: datetime = Field(default_factory=now)


@dataclass
class FilledNote:
    text: str
    at: datetime | None = None

    def __post_init__(self):
        if self.at is None:
            self.at = datetime.now(UTC)


@dataclass
class Audit:
    at: datetime = field(default_factory=now)


@dataclass
class Entry:
    text: str
    audit: Audit = field(default_factory=Audit)
    notes: list[Note] = field(default_factory=list)


@dataclass
class Ticket:
    text: str
    at: datetime = field(default_factory=now)
    number: str = ""

    def __post_init__(self):
        self.number = f"T{self.at:%M%S}"


class TicketModel(BaseModel):
    text: str
    at: datetime = Field(default_factory=now)
    number: str = Field(default_factory=lambda data: str(data["at"]))


@dataclass
class Payment:
    text: str
    id: str = ""

    def __post_init__(self):
        if not self.id:
            self.id = uuid4().hex


def with_factory(hint, factory):
    return make_dataclass(f"Token{next(numbers)}", [("text", str), ("token", hint, field(default_factory=factory))])


def requests(cls, call, given=None):
    """Run two sagas of one definition, and return the request of each."""
    recorder = RecordingService()
    saga = Saga("twice", input=cls if given else Order)
    saga.pivot("only", call(recorder.step("only", cls), saga.input))
    found = []
    for _ in range(2):
        assert state(recorder.play(saga, given or Order("a"))) == "COMMITTED"
        found += [request for _, request in recorder.calls]
    return found


@pytest.mark.parametrize("cls", [Note, NoteModel])
def test_each_saga_gets_its_own_timestamp(cls):
    bound = requests(cls, lambda step, order: step.bind(cls)(text=order.text))
    omitted = requests(cls, lambda step, note: step(note), Cli('{"text": "a"}'))
    assert bound[0].at < bound[1].at < omitted[0].at < omitted[1].at


def test_model_records_that_its_timestamp_was_not_passed():
    first, second = requests(NoteModel, lambda step, _: step(NoteModel(text="a")))
    assert first.at < second.at


@pytest.mark.parametrize(("hint", "factory"), [(date, date.today), (float, time.time)])
def test_date_or_float_may_stay_unbound(hint, factory):
    cls = with_factory(hint, factory)
    before = factory()
    first, second = requests(cls, lambda step, order: step.bind(cls)(text=order.text))
    assert before <= first.token <= second.token <= factory()


def test_nested_timestamp_is_computed_and_a_passed_one_is_kept():
    fixed = now()

    def call(step, order):
        return step.bind(Entry)(text=order.text, notes=[nested(Note)(text="new"), nested(Note)(text="old", at=fixed)])

    first, second = requests(Entry, call)
    assert first.audit.at < second.audit.at
    assert first.notes[0].at < second.notes[0].at
    assert first.notes[1] == second.notes[1] == Note("old", fixed)


def test_compensation_gets_the_timestamp_of_its_action():
    def decline(_):
        raise Rejected("declined")

    recorder = RecordingService()
    saga = Saga("undo", input=Order)
    saga.step("record", recorder.step("record", Note, undo=True).bind(Note)(text=saga.input.text))
    saga.pivot("pay", recorder.step("pay", Order, None, decline)(saga.input))
    assert state(recorder.play(saga, Order("a"))) == "COMPENSATED"
    assert recorder.calls[-1] == ("undo record", recorder.calls[0][1], None)


def test_client_driven_step_takes_its_timestamp_in_the_client():
    recorder = RecordingService()
    call = recorder.step("record", Note).bind(Note)(text="a")
    after = now()

    async def scenario():
        async with Rehearsal({"recorder": [recorder.service]}) as rehearsal, rehearsal.client.open() as saga:
            await saga.commit(pivot=saga.defer("record", call))

    run(scenario)
    assert recorder.calls[0][1].at < after


def test_timestamp_that_a_dataclass_has_already_computed_is_refused_with_the_edit():
    with pytest.raises(DefinitionError, match=r"write step\.bind\(Note\)\(\.\.\.\) or .* without at"):
        requests(Note, lambda step, order: step(Note(order.text)))


def test_binding_reads_a_timestamp_that_json_omits():
    recorder = RecordingService()
    saga = Saga("stamped", input=Note)
    began = datetime.now(UTC)
    step = recorder.step("keep", Note)
    for name in ("first", "second"):
        saga.read_only(name, step.bind(Note)(text="b", at=saga.input.at))
    recorder.play(saga, Cli('{"text": "a"}'))
    (_, first), (_, second) = recorder.calls
    assert began <= first.at == second.at


@pytest.mark.parametrize("cls", [Ticket, TicketModel])
def test_timestamp_from_which_an_id_may_be_derived_is_refused(cls):
    with pytest.raises(DefinitionError, match=r"Ticket\w*\.\w+ (is computed|a new value) on each call"):
        requests(cls, lambda step, order: step.bind(cls)(text=order.text))


def test_id_inside_a_default_object_is_refused():
    inner = make_dataclass("Trace", [("id", UUID, field(default_factory=uuid4))])
    cls = with_factory(inner, inner)
    with pytest.raises(DefinitionError, match=r"Trace\.id is computed on each call"):
        requests(cls, lambda step, order: step.bind(cls)(text=order.text))


@pytest.mark.parametrize(
    ("hint", "factory", "value"),
    [(UUID, uuid4, uuid4()), (str, lambda: token_hex(4), "00000000"), (int, lambda: next(ticks) + 10**6, 7)],
    ids=["uuid", "text", "number"],
)
def test_value_that_the_factory_may_have_made_needs_bind(hint, factory, value):
    cls = with_factory(hint, factory)
    with pytest.raises(DefinitionError, match=r"For a fixed value, write step\.bind\(Token\d+\)\(token=\.\.\.\)"):
        requests(cls, lambda step, order: step(cls(order.text, value)))
    assert requests(cls, lambda step, order: step.bind(cls)(text=order.text, token=value)) == [cls("a", value)] * 2


@pytest.mark.parametrize("is_shown", [True, False])
def test_default_keeps_its_enum_under_use_enum_values(is_shown):
    class Size(Enum):
        SMALL = "s"

    class Shirt(BaseModel, use_enum_values=True):
        __amends_stable__ = True

        sizes: list[Size] = Field(default_factory=lambda: [Size.SMALL], repr=is_shown)

    assert from_message(Shirt, to_message(Shirt, Shirt())).sizes == Shirt().sizes


def test_a_request_is_checked_as_it_was_when_its_call_was_built():
    parcel_class = make_dataclass("Parcel", [("id", UUID, field(default_factory=uuid4))])
    service = Service("computed.Depot", barrier=False)

    @service.step
    def ship(parcels: list[parcel_class]) -> None:
        pass

    parcels = [parcel_class()]
    call = ship(parcels)
    parcels.clear()

    with pytest.raises(DefinitionError, match=r"Parcel\.id is computed on each call"):
        Saga("late", input=Order).pivot("ship", call)

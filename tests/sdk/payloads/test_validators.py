"""A validator runs once on each value, and a function that did not do its work is no success."""

import asyncio
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from uuid import uuid4

import pytest

from amends import DefinitionError, Rejected, Retry, Saga, WrongMessageError
from amends._steps.python_steps import handlers
from amends.testing import Rehearsal, run
from tests.support.definitions.recording import Cli, Grpcurl, OtherClass, RecordingService, Refused, state

pytestmark = pytest.mark.unit

calendar = {"today": 0}
ONCE = Retry(maximum_attempts=1)


@pytest.fixture(autouse=True)
def _first_day():
    calendar["today"] = 0


@dataclass
class Plain:
    amount: int


@dataclass
class WithFee:
    __amends_stable__ = True

    amount: int
    day: int = 1

    def __post_init__(self):
        if self.day <= calendar["today"]:
            raise ValueError("day must be in the future")
        self.amount += 30


@dataclass
class Dated:
    day: int

    def __post_init__(self):
        if self.day <= calendar["today"]:
            raise ValueError("day must be in the future")


@dataclass
class Basket:
    fees: list[WithFee] = field(default_factory=list)


def decline(_request):
    calendar["today"] = 5
    raise Rejected("declined")


def expire_and_lose_reply(_request):
    calendar["today"] = 5
    raise ConnectionError


def amounts(recorder):
    return [(name, request.amount) for name, request, *_ in recorder.calls]


@pytest.mark.parametrize(
    "given", [lambda: WithFee(100), lambda: Cli('{"amount": 100}'), lambda: Grpcurl('{"amount": 100}')]
)
def test_fee_is_added_once_however_far_the_value_travels(given):
    recorder = RecordingService()
    saga = Saga("fee", input=WithFee, output=Basket)
    echo = recorder.step("echo", WithFee, WithFee, lambda request: request)
    first = saga.read_only("first", echo(saga.input))
    second = saga.read_only("second", echo(first.response))
    saga.read_only("third", echo(first.request))
    saga.output(Basket)(fees=[second.response, first.request])
    recorder.play(saga, given())
    assert amounts(recorder) == [("echo", 130)] * 3
    assert [each.amount for each in recorder.output.fees] == [130, 130]


def test_fee_is_added_once_to_literals_and_client_driven_steps():
    recorder = RecordingService()
    saga = Saga("fee", input=Plain)
    echo = recorder.step("echo", WithFee, WithFee, lambda request: request)
    saga.read_only("literal", echo(WithFee(100)))
    recorder.play(saga, Plain(0))

    async def scenario():
        async with Rehearsal({"recorder": [recorder.service]}) as rehearsal, rehearsal.client.open() as opened:
            return await opened.call("echo", echo(WithFee(100)), read_only=True)

    assert run(scenario).amount == 130
    assert amounts(recorder) == [("echo", 130)] * 2


@pytest.mark.parametrize("remembered", [0, 256])
def test_later_steps_and_the_compensation_get_what_the_action_accepted(remembered, monkeypatch):
    monkeypatch.setattr(handlers, "REMEMBERED_REQUESTS", remembered)
    recorder = RecordingService()
    saga = Saga("fee", input=Plain)
    charge = recorder.step("charge", WithFee, undo=True)
    ship = recorder.step("ship", Plain, None, decline)
    charged = saga.step("charge", charge.bind(WithFee)(amount=saga.input.amount))
    saga.pivot("ship", ship(Plain(charged.request.amount)))
    assert state(recorder.play(saga, Plain(100))) == "COMPENSATED"
    assert amounts(recorder) == [("charge", 130), ("ship", 130), ("undo charge", 130)]


@pytest.mark.parametrize("cls", [Dated, WithFee])
def test_request_reaches_the_lookup_and_compensation_after_a_lost_reply(cls):
    recorder = RecordingService()
    saga = Saga("dated", input=Plain)
    book = recorder.step("book", cls, Plain, expire_and_lose_reply, undo=True)
    book.lookup(lambda request: recorder.calls.append(("find", request)))
    fields = {"day": saga.input.amount} | ({"amount": 100} if cls is WithFee else {})
    saga.step("book", book.bind(cls)(**fields), retry=ONCE)

    assert state(recorder.play(saga, Plain(1))) == "COMPENSATED"
    assert [call[:2] for call in recorder.calls] == [
        (name, recorder.calls[0][1]) for name in ("book", "find", "undo book")
    ]


def test_bound_request_that_has_expired_and_been_forgotten_needs_an_operator(monkeypatch):
    """`__post_init__` may have changed the request, so the bound values may not be those that the action got."""
    monkeypatch.setattr(handlers, "REMEMBERED_REQUESTS", 0)
    recorder = RecordingService()
    saga = Saga("dated", input=Plain)
    book = recorder.step("book", Dated, Plain, expire_and_lose_reply, undo=True)
    saga.step("book", book.bind(Dated)(day=saga.input.amount), retry=ONCE)

    found = recorder.play(saga, Plain(1))

    assert state(found) == "COMPENSATION_FAILED"
    assert "day must be in the future" in found.dead_letters[0].last_error


def test_step_that_serves_as_a_compensation_gets_an_expired_request():
    recorder = RecordingService()
    saga = Saga("undo", input=Dated)
    book = recorder.step("book", Dated)
    cancel = recorder.step("cancel", Dated)
    ship = recorder.step("ship", Dated, None, decline)
    saga.step("book", book(saga.input)).compensated_by(cancel(saga.input))
    saga.pivot("ship", ship(saga.input))
    assert state(recorder.play(saga, Cli('{"day": 1}'))) == "COMPENSATED"
    assert recorder.calls[-1][0] == "cancel"


def test_invalid_value_is_rejected_before_the_function_runs():
    recorder = RecordingService()
    saga = Saga("dated", input=Plain)
    saga.pivot("book", recorder.step("book", Dated).bind(Dated)(day=saga.input.amount))
    failure = recorder.play(saga, Plain(0)).failure
    assert failure.reason == "UNREADABLE_PAYLOAD"
    assert failure.message == "invalid Dated: day must be in the future"
    assert recorder.calls == []


def test_field_that_a_validator_would_change_is_built_before_it_is_read_from_json():
    recorder = RecordingService()
    saga = Saga("fee", input=WithFee)
    saga.pivot("pay", recorder.step("pay", Plain)(Plain(saga.input.amount)))
    for given in (Cli('{"amount": 100}'), Grpcurl('{"amount": 100}'), WithFee(100)):
        recorder.play(saga, given)
        assert amounts(recorder) == [("pay", 130)]


def test_constructor_with_references_is_refused_because_its_validator_would_run_twice():
    @dataclass
    class Upper:
        __amends_stable__ = True

        amount: int
        currency: str

        def __post_init__(self):
            self.currency = self.currency.upper()

    recorder = RecordingService()
    saga = Saga("constructor", input=Plain)
    upper = recorder.step("upper", Upper)

    with pytest.raises(DefinitionError, match=r"write step\.bind\(Upper\)"):
        upper(Upper(saga.input.amount, "eur"))

    saga.read_only("upper", upper.bind(Upper)(amount=saga.input.amount, currency="eur"))
    recorder.play(saga, Plain(1))
    assert recorder.calls == [("upper", Upper(1, "EUR"))]


def test_id_that_a_validator_makes_is_a_computed_default():
    @dataclass
    class Payment:
        amount: int
        fee: int = 0
        reference: str = ""

        def __post_init__(self):
            if datetime.now().year < 2000:  # noqa: DTZ005 - any clock will do
                raise ValueError("too early")
            self.fee += 30
            self.reference = self.reference or uuid4().hex

    pay = RecordingService().step("pay", Payment)
    saga = Saga("payment", input=Plain)
    with pytest.raises(DefinitionError, match=r"a validator may give Payment\.fee a new value"):
        saga.pivot("pay", pay.bind(Payment)(amount=1))
    saga.pivot("pay", pay.bind(Payment)(amount=1, fee=0, reference=saga.key_uuid))


def test_attribute_that_is_not_a_field_travels_or_is_refused():
    @dataclass
    class Labelled:
        amount: int
        fee: int = 0

        def __post_init__(self):
            self.amount += self.fee
            self.label = uuid4() if self.amount < 10 else [self.amount]

    recorder = RecordingService()
    saga = Saga("attribute", input=Labelled)
    saga.read_only("show", recorder.step("show", Labelled)(saga.input))
    for given in (Labelled(4, fee=1), Labelled(10)):
        recorder.play(saga, given)
        assert vars(recorder.calls[0][1]) == vars(given)
    with pytest.raises(WrongMessageError, match=r"Labelled\.label: .* changes amount"):
        recorder.play(saga, Labelled(10, fee=1))


def test_validator_of_a_newer_version_checks_a_value_without_changing_it_again():
    @dataclass
    class Older:
        amount: int

        def __post_init__(self):
            self.amount += 30

    @dataclass
    class Newer:
        __amends_version__ = 2

        amount: int

        def __post_init__(self):
            if self.amount > 1000:
                raise DomainError("amount is too high")
            self.amount += 30

    recorder = RecordingService()
    saga = Saga("newer", input=Newer)
    saga.pivot("pay", recorder.step("pay", Newer)(saga.input))

    recorder.play(saga, OtherClass(Older(100)))
    assert amounts(recorder) == [("pay", 130)]

    with pytest.raises(Refused, match="invalid Newer: DomainError: amount is too high"):
        recorder.play(saga, OtherClass(Older(5000)))


class DomainError(Exception):
    pass


def test_compensation_never_gets_another_id_than_its_action(monkeypatch):
    @dataclass
    class Upload:
        name: str

        def __post_init__(self):
            self.name = f"{uuid4()}-{self.name}"

    def lose_reply(_request):
        raise ConnectionError

    recorder = RecordingService()
    saga = Saga("upload", input=Plain)
    saga.step(
        "upload", recorder.step("upload", Upload, None, lose_reply, undo=True).bind(Upload)(name=saga.id), retry=ONCE
    )

    assert state(recorder.play(saga, Plain(1))) == "COMPENSATED"
    assert recorder.calls[0][1] == recorder.calls[1][1]

    monkeypatch.setattr(handlers, "REMEMBERED_REQUESTS", 0)
    assert "Upload.name a new value" in recorder.play(saga, Plain(1)).dead_letters[0].last_error


async def refund():
    raise AssertionError("never awaited")


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "problem"),
    [
        (lambda other, request: other(request), "only describes a call"),
        (lambda other, request: other(request) and None, "only describes a call"),
        (lambda other, request: refund(), "coroutine refund() without awaiting it"),
        (lambda other, request: [refund()], "coroutine refund() without awaiting it"),
        (lambda other, request: refund, "of type function, whose work has not run"),
        (lambda other, request: Rejected("no"), "Rejected instead of raising it"),
        (lambda other, request: asyncio.get_running_loop().create_future(), "future that has not succeeded"),
    ],
)
def test_compensation_that_ran_nothing_is_no_success(mistake, problem):
    recorder = RecordingService()
    saga = Saga("undo", input=Plain)
    charge = recorder.step("charge", Plain)
    ship = recorder.step("ship", Plain, None, decline)

    @charge.compensate
    async def undo(request, response):
        return mistake(ship, request)

    saga.step("charge", charge(saga.input))
    saga.pivot("ship", ship(saga.input))
    found = recorder.play(saga, Plain(1))
    assert state(found) == "COMPENSATION_FAILED"
    assert problem in found.dead_letters[0].last_error


def test_generator_is_refused_as_a_compensation():
    def undo(request, response):
        yield

    with pytest.raises(DefinitionError, match="undo has a `yield`"):
        RecordingService().step("charge", Plain).compensate(undo)


def test_response_that_cannot_be_encoded_names_its_field():
    @dataclass
    class Receipt:
        paid_at: datetime

    recorder = RecordingService()
    saga = Saga("receipt", input=Plain, timeout=timedelta(minutes=1))
    pay = recorder.step("pay", Plain, Receipt, Receipt(datetime.fromisoformat("2030-01-01")), undo=True)
    saga.step("pay", pay(saga.input), retry=ONCE)
    failure = recorder.play(saga, Plain(1)).failure
    assert failure.reason == "OUTCOME_UNKNOWN"
    assert "Receipt.paid_at: the datetime has no time zone" in failure.message
    assert recorder.calls[-1] == ("undo pay", Plain(1), None)

"""With `built_by`, a JSON input or signal gets the values that its class's constructor gives it in plain Python."""

import asyncio
import json
import sys
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field, make_dataclass
from datetime import date, timedelta
from decimal import Decimal
from functools import partial, wraps
from itertools import count
from types import ModuleType, SimpleNamespace
from typing import Annotated
from uuid import UUID, uuid4

import grpc
import pytest
from google.protobuf.any_pb2 import Any
from google.protobuf.json_format import ParseDict
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, field_validator
from sqlalchemy.orm import sessionmaker

from amends import (
    Compensated,
    CompensationFailurePolicy,
    CoordinatorUnavailableError,
    DefinitionError,
    Guarantee,
    Rejected,
    Saga,
    Service,
    TryLater,
    is_one_of,
    is_set,
    not_,
    not_none,
)
from amends._client.start_requests import StoredStart, start_request
from amends._payloads import message_class
from amends._storage.outbox.starts import CONTENT_TYPE, Router
from amends.cli.operator.errors import CommandError
from amends.cli.operator.json_input import load_json
from amends.cli.operator.payloads import pack_payload
from amends.outbox import PublishError, PublisherUnavailableError
from amends.testing import FaultMatrix, Rehearsal
from amends.v1 import saga_definition_pb2
from amends.v1.operator_service_pb2 import Hold, PlaceHoldRequest, ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest, SignalSagaRequest, StartSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.definitions.errors import InvalidDefinitionError
from amends_coordinator.definitions.validation.registration import resolve
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

_numbers = count()


class Books:
    day = 1
    checks = 0
    is_closed = False


books = Books()


@pytest.fixture(autouse=True)
def _new_books():
    vars(books).clear()


def cap(limit, value):
    return min(limit, value)


def capping(function):
    @wraps(function)
    def capped(self):
        self.amount = cap(100, self.amount)
        function(self)

    return capped


def positive(value):
    if value <= 0:
        raise ValueError("the amount must be positive")
    return value


@dataclass
class Decorated:
    amount: int
    day: int = field(default_factory=lambda: books.day)
    id: UUID = field(default_factory=uuid4)

    @capping
    def __post_init__(self):
        books.checks += 1
        if books.is_closed:
            raise ValueError("the books are closed")
        positive(self.amount)


class Partial(BaseModel):
    amount: Annotated[int, AfterValidator(partial(cap, 100)), Field(le=100)]
    day: int = Field(default_factory=lambda: books.day)
    id: UUID = Field(default_factory=uuid4)

    @field_validator("amount")
    @classmethod
    def check(cls, value):
        books.checks += 1
        if books.is_closed:
            raise ValueError("the books are closed")
        return positive(value)


@dataclass
class Payment:
    amount: int
    day: int
    id: UUID


@dataclass
class Note:
    text: str


class Shop:
    """A service of its own name that records its requests, and a coordinator that takes JSON."""

    def __init__(self):
        self.service = Service(f"built.Shop{next(_numbers)}", barrier=False)
        self.seen = []

    def step(self, name, request, effect=lambda: None):
        async def action(given):
            self.seen.append(given)
            effect()

        async def undo(given, _):
            self.seen.append(("undo", given))

        action.__name__ = name
        action.__annotations__ = {"given": request, "return": None}
        step = self.service.step(action)
        step.compensate(undo)
        return step

    def paying(self, order, **options):
        pay = self.step("pay", Payment)
        saga = Saga("pay", input=order, built_by=self.service, **options)
        saga.step("pay", pay(Payment(saga.input.amount, saga.input.day, saga.input.id)))
        return saga

    @asynccontextmanager
    async def running(self, saga, *others):
        async with Rehearsal({"shop": [self.service, *others]}) as self.rehearsal:
            self.api = SagaServiceStub(self.rehearsal.channel)
            self.saga = saga
            await self.api.RegisterSagaDefinition(RegisterSagaDefinitionRequest(definition=saga.definition()))
            yield self.rehearsal

    def packed(self, value, signal="", *, grpcurl=False):
        if not grpcurl:
            return pack_payload(self.saga.definition(), load_json(json.dumps(value), "--input"), signal=signal)
        payload = Any()
        payload.Pack(ParseDict(value, message_class(self.saga.input_class)()))
        return payload

    async def start(self, saga_id, value, **options):
        request = StartSagaRequest(saga_id=saga_id, definition_name=self.saga.name, input=self.packed(value, **options))
        return await self.api.StartSaga(request)

    async def play(self, saga_id, value, **options):
        await self.start(saga_id, value, **options)
        return await self.rehearsal.settled(saga_id)

    async def signal(self, saga_id, step, value):
        await self.api.SignalSaga(SignalSagaRequest(saga_id=saga_id, step=step, payload=self.packed(value, step)))


@asynccontextmanager
async def refused(code, text):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        yield
    assert raised.value.code() is code, raised.value.details()
    assert text in raised.value.details()


INVALID = grpc.StatusCode.INVALID_ARGUMENT
EXISTS = grpc.StatusCode.ALREADY_EXISTS
orders = pytest.mark.parametrize("order", [Decorated, Partial])


@pytest.fixture
def shop():
    return Shop()


@orders
@pytest.mark.parametrize("grpcurl", [False, True])
@on_virtual_time
async def test_validators_and_factories_run_once_for_each_saga(shop, order, grpcurl):
    async with shop.running(shop.paying(order)):
        books.checks = 0
        books.day = 2
        await shop.play("a", {"amount": 5000}, grpcurl=grpcurl)
        books.day = 3
        await shop.play("b", {"amount": 7}, grpcurl=grpcurl)
        await shop.play("c", {"amount": 7, "day": 1}, grpcurl=grpcurl)
    assert [(each.amount, each.day) for each in shop.seen] == [(100, 2), (7, 3), (7, 1)]
    assert len({each.id for each in shop.seen}) == books.checks == 3


@orders
@on_virtual_time
@pytest.mark.invariant("S2")
async def test_retries_and_the_compensation_get_the_value_that_was_built(shop, order):
    def next_day():
        books.day += 1
        if books.day < 3:
            raise TryLater("tomorrow")

    def decline():
        raise Rejected("declined")

    keep = shop.step("keep", order, next_day)
    fail = shop.step("fail", Note, decline)
    saga = Saga("whole", input=order, built_by=shop.service)
    saga.step("keep", keep(saga.input))
    saga.step("fail", fail(Note("")))

    async with shop.running(saga):
        books.checks = 0
        await shop.play("s", {"amount": 5000})

    first, second, _, (_, undone) = shop.seen
    assert first == second == undone
    assert first.amount == 100
    assert first.day == 1
    assert books.checks == 1


@orders
@pytest.mark.parametrize("by_name", [False, True])
@on_virtual_time
async def test_python_start_is_not_validated_again(shop, order, by_name):
    async with shop.running(saga := shop.paying(order)) as rehearsal:
        given = order(amount=5000)
        books.is_closed = True
        books.day = 2
        await rehearsal.client.start(saga.name if by_name else saga, given, saga_id="s")
        await rehearsal.settled("s")
    assert shop.seen == [Payment(100, 1, given.id)]


@orders
@on_virtual_time
async def test_invalid_input_starts_nothing_and_its_id_stays_free(shop, order):
    async with shop.running(shop.paying(order)):
        async with refused(INVALID, "the amount must be positive"):
            await shop.start("s", {"amount": -1})
        await shop.play("s", {"amount": 1})
    assert [each.amount for each in shop.seen] == [1]


@orders
@on_virtual_time
@pytest.mark.invariant("S9")
async def test_repeated_start_is_recognised_by_what_was_sent(shop, order):
    async with shop.running(shop.paying(order)) as rehearsal:
        both = await asyncio.gather(*(shop.start("s", {"amount": 5000}) for _ in range(2)))
        assert sorted(each.started for each in both) == [False, True]
        await rehearsal.settled("s")
        books.is_closed = True
        books.day = 2
        assert not (await shop.start("s", {"amount": 5000}, grpcurl=True)).started
        async with refused(EXISTS, "different input"):
            await shop.start("s", {"amount": 6000})
    assert len(shop.seen) == 1


@dataclass
class Line:
    sku: str
    token: str = field(default="", repr=False)

    def __post_init__(self):
        self.sku += "!"
        if self.token == "hunter2":
            raise ValueError(f"bad token {self.token}")


class Basket(BaseModel):
    lines: Annotated[list[Line], AfterValidator(partial(sorted, key=lambda line: line.sku))]
    speed: Annotated[str, AfterValidator(str.lower)]
    price: Annotated[Decimal, AfterValidator(partial(cap, Decimal(100)))] = Decimal(0)
    desk: Annotated[str, AfterValidator(str.lower)] = "shop"


@on_virtual_time
async def test_every_reader_gets_the_built_input(shop):
    def decline():
        if len(shop.seen) > 3:
            raise Rejected("declined")

    note = shop.step("note", Note)
    last = shop.step("last", Note, decline)
    saga = Saga("readers", input=Basket, output=Note, built_by=shop.service)
    saga.undo_only("before", note(Note(saga.input.speed)))
    saga.for_each("line", saga.input.lines, lambda line: note(Note(line.sku)), concurrency=1)
    saga.pivot(
        "fast", last(Note(saga.input.desk)), when=is_one_of(saga.input.speed, "fast"), participant=saga.input.desk
    )
    saga.on_compensated("sorry", note(Note(saga.input.speed)))
    saga.output(Note)(text=saga.input.speed)
    basket = {"lines": [{"sku": "b"}, {"sku": "a"}], "speed": "FAST", "desk": "SHOP", "price": 5000}

    async with shop.running(saga) as rehearsal:
        await shop.play("commits", basket)
        assert await rehearsal.client.handle(saga, "commits").result() == Note("fast")
        await shop.play("fails", basket | {"lines": []})

    assert [each.text for each in shop.seen] == ["a!", "b!", "shop", "shop", "fast", "fast"]


@on_virtual_time
async def test_error_does_not_quote_a_redacted_field(shop):
    note = shop.step("note", Note)
    saga = Saga("secret", input=Basket, built_by=shop.service)
    saga.step("note", note(Note(saga.input.speed)))
    async with shop.running(saga):
        with pytest.raises(grpc.aio.AioRpcError, match="invalid") as raised:
            await shop.start("s", {"lines": [{"sku": "a", "token": "hunter2"}], "speed": ""})
    assert "hunter2" not in raised.value.details()


@dataclass
class Reply:
    accepted: Decorated | None = None
    declined: str | None = None
    approved: bool = True

    def __post_init__(self):
        self.approved = self.approved and self.declined is None


def offer(shop):
    keep = shop.step("keep", Decorated)
    saga = Saga("offer", input=Note, built_by=shop.service)
    reply = saga.wait_for_first("reply", Reply, rejected_if=lambda reply: not_(reply.approved))
    saga.step("keep", keep(not_none(reply.response.accepted)), when=is_set(reply.response.accepted))
    return saga


@on_virtual_time
async def test_invalid_signal_is_refused_and_the_step_keeps_waiting(shop):
    async with shop.running(offer(shop)) as rehearsal:
        await shop.start("s", {"text": ""})
        async with refused(INVALID, "the amount must be positive"):
            await shop.signal("s", "reply", {"accepted": {"amount": 0}})
        books.day = 2
        await asyncio.gather(*(shop.signal("s", "reply", {"accepted": {"amount": 5000}}) for _ in range(2)))
        await rehearsal.settled("s")
        async with refused(EXISTS, "different signal"):
            await shop.signal("s", "reply", {"accepted": {"amount": 6000}})
        books.is_closed = True
        await shop.signal("s", "reply", {"accepted": {"amount": 5000}})

    assert [(each.amount, each.day) for each in shop.seen] == [(100, 2)]


@on_virtual_time
async def test_rejected_if_tests_the_built_signal(shop):
    async with shop.running(saga := offer(shop)) as rehearsal:
        await shop.start("s", {"text": ""})
        await shop.signal("s", "reply", {"declined": "too late"})
        end = await rehearsal.client.handle(saga, "s").wait()
    assert isinstance(end, Compensated)
    assert end.reason == "SIGNAL_REJECTED"


@on_virtual_time
async def test_python_payloads_do_not_need_the_builder(shop):
    other = Service(f"{shop.service.name}Builder", barrier=False)
    note = shop.step("note", Note)
    saga = Saga("elsewhere", input=Note, built_by=other)
    reply = saga.wait_for("reply", Note)
    saga.step("note", note(reply.response))

    async with shop.running(saga) as rehearsal:
        async with refused(grpc.StatusCode.UNAVAILABLE, f"{other.name} did not build the Note"):
            await shop.start("s", {"text": ""})
        await rehearsal.client.start(saga, Note(""), saga_id="s")
        await rehearsal.client.signal("s", reply, Note("hello"))
        await rehearsal.settled("s")

    assert shop.seen == [Note("hello")]


@on_virtual_time
async def test_client_retries_a_start_and_a_signal_until_the_builder_is_back(shop):
    async def once_released(call):
        hold = {"scope": Hold.SCOPE_PARTICIPANT, "target": "shop", "reason": "deployment", "claimed_actor": "test"}
        await operator.PlaceHold(PlaceHoldRequest(**hold))
        task = asyncio.create_task(call)
        await asyncio.sleep(5)
        assert not task.done()
        await operator.ReleaseHold(ReleaseHoldRequest(**hold))
        await task

    async with shop.running(saga := offer(shop)) as rehearsal:
        client = rehearsal.client
        operator = OperatorServiceStub(rehearsal.channel)
        await once_released(client.start(saga.name, Note(""), saga_id="s"))
        await once_released(client.signal("s", "reply", message_class(Reply)(accepted={"amount": 5000})))
        await rehearsal.settled("s")
    assert [each.amount for each in shop.seen] == [100]


@on_virtual_time
async def test_missing_builder_ends_a_run_and_does_not_pause_the_outbox(shop, monkeypatch):
    monkeypatch.setattr("amends.testing._runtime.rehearsal.UNAVAILABLE_TIMEOUT", timedelta(seconds=10))
    note = shop.step("note", Note)
    saga = Saga("unbuilt", input=Note, built_by=Service(f"{shop.service.name}Builder", barrier=False))
    saga.step("note", note(saga.input))
    stored = StoredStart.encode(saga.name, start_request(saga.name, Note(""), "s", None, None))

    async with shop.running(saga) as rehearsal:
        with pytest.raises(CoordinatorUnavailableError, match="did not build the Note"):
            await rehearsal.client.run(saga, saga.input_type(text=""))
        router = Router(None, rehearsal.client, timedelta(seconds=5))
        with pytest.raises(PublishError, match="did not build the Note") as raised:
            await router.publish(SimpleNamespace(content_type=CONTENT_TYPE, payload=stored, headers={}))

    assert not isinstance(raised.value, PublisherUnavailableError)


@dataclass
class Tagged:
    tags: list[str] = field(default_factory=lambda: ["new"])


@on_virtual_time
async def test_grpcurl_cannot_omit_a_field_whose_default_is_not_empty(shop):
    keep = shop.step("keep", Tagged)
    saga = Saga("tagged", input=Tagged, built_by=shop.service)
    saga.step("keep", keep(saga.input))
    async with shop.running(saga):
        async with refused(INVALID, "Tagged.tags is unset"):
            await shop.start("a", {"tags": []}, grpcurl=True)
        await shop.play("a", {"tags": []})
        await shop.play("b", {})
    assert shop.seen == [Tagged([]), Tagged(["new"])]


CELL = """
from dataclasses import dataclass

@dataclass
class Typed:
    text: str

    def __post_init__(self):
        self.text = self.text.{}()
"""


@on_virtual_time
async def test_notebook_may_define_the_class_and_its_saga_again(shop, monkeypatch):
    monkeypatch.setitem(sys.modules, "built_notebook", notebook := ModuleType("built_notebook"))
    note = shop.step("note", Note)
    for change in ("lower", "lower", "upper"):
        exec(CELL.format(change), vars(notebook))  # noqa: S102 - as a notebook runs a cell
        saga = Saga("typed", input=notebook.Typed, built_by=shop.service)
        saga.step("note", note(Note(saga.input.text)))
        async with shop.running(saga):
            await shop.play("s", {"text": "Ann"})
    assert shop.seen == [Note("ann"), Note("ann"), Note("ANN")]


@on_virtual_time
async def test_service_with_methods_and_a_barrier_builds_without_its_database(shop):
    unbound = sessionmaker()  # A session without an engine fails.
    service = Service(f"{shop.service.name}Desk", barrier=unbound, guarantee=Guarantee.KEY)

    class Desk:
        @service.step
        def look(self, request: Note) -> None:
            raise AssertionError(request)

    pay = shop.step("pay", Payment)
    saga = Saga("desk", input=Partial, built_by=service)
    saga.step("pay", pay(Payment(saga.input.amount, saga.input.day, saga.input.id)))
    async with shop.running(saga, Desk()):
        await shop.play("s", {"amount": 5000})
    assert [each.amount for each in shop.seen] == [100]


@pytest.mark.exhaustive
def test_fault_matrix_passes(shop):
    saga = shop.paying(Partial, timeout=timedelta(minutes=1))
    saga.wait_for("reply", Note)
    world = SimpleNamespace(participants=lambda: {"shop": [shop.service]}, check=lambda _: None)
    matrix = FaultMatrix(
        saga, input=Partial(amount=5000), signals={"reply": Note("")}, world=lambda: nullcontext(world)
    )
    for case in matrix.cases():
        result = matrix.run(case)
        assert result.consistent, result.report()
    assert {each.amount for each in shop.seen if isinstance(each, Payment)} == {100}


class Converted(BaseModel):
    cents: Annotated[int, BeforeValidator(lambda value: str(value).lstrip("$"))] = 0
    days: Annotated[list[date], BeforeValidator(list)] = []


@pytest.mark.parametrize("value", [{"cents": "$5"}, {"days": ["1 May"]}], ids=["int", "date"])
def test_json_of_another_type_is_refused_with_the_reason(shop, value):
    saga = Saga("converted", input=Converted, built_by=shop.service)
    saga.step("note", shop.step("note", Note)(Note("")))
    assert pack_payload(saga.definition(), {"cents": 5, "days": ["2027-05-01"]}).value
    with pytest.raises(CommandError, match=r"expected a .*\. Validators run only on JSON of the field's type"):
        pack_payload(saga.definition(), value)


@dataclass
class Limited:
    amount: int

    def __post_init__(self):
        if self.amount > 100:
            raise RuntimeError("over the limit")


@on_virtual_time
async def test_unexpected_exception_of_a_validator_stores_nothing_and_may_recur(shop, monkeypatch):
    monkeypatch.setattr("amends.testing._runtime.rehearsal.UNAVAILABLE_TIMEOUT", timedelta(seconds=10))
    saga = Saga("limited", input=Limited, built_by=shop.service)
    saga.step("keep", shop.step("keep", Limited)(saga.input))
    async with shop.running(saga) as rehearsal:
        with pytest.raises(CoordinatorUnavailableError, match="raised RuntimeError") as raised:
            await rehearsal.client.start(saga, saga.input_type(amount=5000), saga_id="s")
        await shop.play("s", {"amount": 1})
    assert "the same payload may fail again: raise ValueError" in raised.value.what_to_do
    assert shop.seen == [Limited(1)]


def test_registration_is_idempotent_and_marks_the_definition(shop):
    saga = shop.paying(Partial, compensation_failure_policy=CompensationFailurePolicy.HALT)
    resolved = resolve(saga.definition())
    assert resolved.compensation_failure_policy == saga_definition_pb2.COMPENSATION_FAILURE_POLICY_HALT_EXTENDED
    assert resolve(resolved) == resolved
    resolved.ClearField("built_by")
    assert resolve(resolved).compensation_failure_policy == saga_definition_pb2.COMPENSATION_FAILURE_POLICY_HALT


def test_json_definition_needs_the_builder_of_each_class(shop):
    note = shop.step("note", Note)
    saga = Saga("unserved", input=Note)
    saga.step("note", note(saga.input))
    definition = saga.definition()
    definition.built_by = shop.service.name
    with pytest.raises(InvalidDefinitionError, match=r"built_by: the service must declare builds\(Note\)"):
        resolve(definition)


def test_mistakes_are_refused_on_their_line(shop):
    with pytest.raises(DefinitionError, match="built_by"):
        Saga("wrong", input=Note, built_by="shop.Payments")
    with pytest.raises(DefinitionError, match="a dataclass or a Pydantic model, not <class 'int'>"):
        shop.service.builds(int)
    other = make_dataclass("Line", [("count", int)])
    other.__module__ = "elsewhere"
    shop.service.builds(other, other)
    with pytest.raises(DefinitionError, match="two classes named Line"):
        shop.service.builds(Line)

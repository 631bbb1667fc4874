"""A step gets the defaults, None and empty values that plain Python would give it, or the field is refused by name."""

import os
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from functools import partial
from itertools import count
from typing import Any, Literal
from uuid import UUID, uuid4

import pytest

from amends import DefinitionError, InvalidRequestError, Saga, UnreadableAnswerError, is_one_of, is_set, not_
from amends._payloads import message_class
from amends.testing import Rehearsal, run
from tests.support.definitions.recording import (
    Cli,
    Grpcurl,
    OtherClass,
    RecordingService,
    Redeployed,
    Refused,
    numbers,
    state,
)

pytestmark = [pytest.mark.unit, pytest.mark.slow]

Size = Enum("Size", "SMALL LARGE")
Code = IntEnum("Code", {"OK": 0, "DECLINED": 1})
DEFAULT_TAGS = ["gift"]
serial = count()


@dataclass
class Order:
    __amends_stable__ = True

    price: Decimal
    currency: str = "EUR"
    fraud_check: bool = True
    coupon: str | None = "WELCOME"
    tags: list[str] = field(default_factory=lambda: ["gift"])
    extras: list[str] | None = None


@dataclass
class Pay:
    __amends_stable__ = True

    amount: Decimal
    currency: str = "USD"
    coupon: str | None = "NONE"
    tags: list[str] = field(default_factory=lambda: ["other"])
    extras: list[str] | None = field(default_factory=lambda: ["other"])


@dataclass
class Review:
    fraud: bool


@dataclass
class Items:
    skus: list[str]
    urgent: bool = False


def version(*fields, stable=()):
    return make_dataclass(f"Version{next(numbers)}", fields, namespace={"__amends_stable__": stable})


def checkout():
    recorder = RecordingService()
    saga = Saga("checkout", input=Order, output=Order)
    check = recorder.step("check", Order)
    pay = recorder.step("pay", Pay)
    given = saga.input
    saga.read_only("check", check(given), when=given.fraud_check)
    saga.pivot("pay", pay(Pay(given.price, given.currency, given.coupon, given.tags, given.extras)))
    saga.output(Order)(price=given.price, coupon=given.coupon, tags=given.tags, extras=given.extras)
    return recorder, saga


ONE = Decimal(1)


@pytest.mark.parametrize(
    ("given", "order"),
    [
        (Order(ONE), Order(ONE)),
        (Cli('{"price": "1"}'), Order(ONE)),
        (Cli('{"price": 1.10}'), Order(Decimal("1.10"))),
        (OtherClass(version(("price", Decimal))(ONE)), Order(ONE)),
        (Order(ONE, coupon=None, tags=[], extras=[]), Order(ONE, coupon=None, tags=[], extras=[])),
        (Cli('{"price": "1", "coupon": null, "tags": [], "extras": []}'), Order(ONE, coupon=None, tags=[], extras=[])),
        (Grpcurl('{"price": "1", "coupon": "A", "tags": ["b"]}'), Order(ONE, coupon="A", tags=["b"])),
        # An outbox row of 0.1.0 has None and an empty list as absent fields, without marks.
        (message_class(Order)(price="1"), Order(ONE, coupon=None, tags=[])),
    ],
    ids=repr,
)
def test_every_sender_gets_the_same_values(given, order):
    recorder, saga = checkout()
    assert state(recorder.play(saga, given)) == "COMMITTED"
    assert recorder.calls == [
        ("check", order),
        ("pay", Pay(order.price, "EUR", order.coupon, order.tags, order.extras)),
    ]
    assert recorder.output == order


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        (Cli("{}"), "Order.price is required"),
        (Grpcurl("{}"), "Order.price is required"),
        (Grpcurl('{"price": "12,50"}'), "Order.price: expected a decimal number"),
        (Grpcurl('{"price": "1", "coupon": "A"}'), "Order.tags is unset, and protobuf cannot tell"),
        (Cli('{"price": "1", "currency": null}'), "Order.currency must not be null"),
        (OtherClass(version(("price", Decimal), ("money", str))(ONE, "GBP")), "Order.coupon is missing, and the"),
    ],
    ids=repr,
)
def test_invalid_input_is_refused_before_it_is_stored(given, problem):
    recorder, saga = checkout()
    with pytest.raises(Refused, match=problem):
        recorder.play(saga, given)


@pytest.mark.parametrize(
    ("hint", "value", "problem"),
    [
        (UUID, '"7"', "expected a UUID"),
        (date, '"31/12/1984"', "expected a date"),
        (Size, '"HUGE"', "expected one of LARGE, SMALL"),
        (Literal[1, 2], "3", "expected one of 1, 2"),
        (list[Review], "[{}]", "Review.fraud is required"),
        (dict[UUID, int], '{"x": 1}', "expected a UUID"),
        (dict[str, Any], '{"id": 9007199254740993}', "may have been rounded"),
        (Review | Items, "{}", "expected one of items, review"),
    ],
    ids=str,
)
def test_formats_are_checked_at_any_depth_without_quoting_the_value(hint, value, problem):
    recorder = RecordingService()
    cls = version(("item", hint))
    saga = Saga("formats", input=cls)
    saga.read_only("show", recorder.step("show", cls)(saga.input))
    with pytest.raises(Refused, match=problem) as refusal:
        recorder.play(saga, Grpcurl(f'{{"item": {value}}}'))
    assert "1984" not in str(refusal.value)


def test_repeated_start_from_any_sender_returns_the_same_saga():
    recorder, saga = checkout()

    async def scenario():
        async with Rehearsal({"recorder": [recorder.service]}) as rehearsal:
            await recorder.start(rehearsal, saga, Order(ONE))
            assert not (await recorder.start(rehearsal, saga, Cli('{"price": "1"}'))).started
            with pytest.raises(Refused, match="input"):
                await recorder.start(rehearsal, saga, Cli('{"price": "1", "extras": []}'))

    run(scenario)


def test_signal_is_completed_and_checked():
    recorder = RecordingService()
    saga = Saga("review", input=Items)
    review = saga.wait_for("review", Review, rejected_if=lambda review: review.fraud)
    saga.pivot("ship", recorder.step("ship", Review)(review.response))
    with pytest.raises(Refused, match=r"Review\.fraud is required"):
        recorder.play(saga, Items([]), signals=[("review", Review, Grpcurl("{}"))])
    both = [("review", Review, Review(fraud=False)), ("review", Review, Grpcurl('{"fraud": false}'))]
    assert state(recorder.play(saga, Items([]), signals=both)) == "COMMITTED"


class PaymentId(str):
    __slots__ = ()

    @classmethod
    def new(cls):
        return str(uuid4())


@pytest.mark.parametrize(
    "factory",
    [
        lambda: PaymentId.new()[:8],
        uuid4,
        lambda: str(uuid4()),
        lambda: datetime.now(UTC).isoformat(),
        lambda: int(datetime.now(UTC).timestamp()),
        lambda: f"{os.getenv('PREFIX', 'pay')}-{uuid4()}",
        lambda: f"{os.getenv('PREFIX', 'pay')}-{datetime.now(UTC):%Y%m%d%H}",
        lambda: f"{os.getenv('PREFIX', 'pay')}-{len(DEFAULT_TAGS) + 1}",
        lambda: next(serial),
        partial(next, serial),
    ],
)
def test_computed_default_is_never_frozen_into_a_definition(factory):
    recorder = RecordingService()
    cls = version(("amount", int), ("token", type(factory()), field(default_factory=factory)))
    pay = recorder.step("pay", cls)
    saga = Saga("pay", input=cls)
    for call in (pay(cls(saga.input.amount)), pay(cls(1)), pay.bind(cls)(amount=1)):
        with pytest.raises(DefinitionError, match=r"the default of Version\d+\.token is computed"):
            saga.pivot("pay", call)

    saga.read_only("fixed", pay.bind(cls)(amount=1, token=factory()))
    saga.pivot("pay", pay(saga.input))
    recorder.play(saga, Cli('{"amount": 1}'))
    (_, fixed), (_, built) = recorder.calls
    assert type(built.token) is type(fixed.token)


@pytest.mark.parametrize(
    "factory", [list, DEFAULT_TAGS.copy, lambda: list(DEFAULT_TAGS), partial(list, "ab"), lambda: [str(len("ab"))]]
)
def test_constant_factory_is_an_ordinary_default(factory):
    recorder = RecordingService()
    cls = version(("amount", int), ("tags", list[str], field(default_factory=factory)), stable=("tags",))
    show = recorder.step("show", cls)
    saga = Saga("show", input=cls)
    saga.read_only("bound", show(cls(saga.input.amount)))
    saga.read_only("whole", show(saga.input))
    recorder.play(saga, Cli('{"amount": 1}'))
    assert recorder.calls == [("show", cls(1))] * 2


@pytest.mark.parametrize(
    "factory",
    [
        lambda: os.environ["STAGE_REGION"],
        lambda: os.environ["STAGE_ZONE"].lower().split("/")[0],
        lambda: os.getenv("STAGE_UNSET", " North ").strip().lower(),
    ],
)
def test_default_from_the_environment_is_fixed_but_private(factory, monkeypatch):
    monkeypatch.setenv("STAGE_REGION", "north")
    monkeypatch.setenv("STAGE_ZONE", "NORTH/1")
    cls = version(("amount", int), ("region", str, field(default_factory=factory)), stable=("region",))
    recorder = RecordingService()
    saga = Saga("region", input=cls)
    show = recorder.step("show", cls)
    saga.read_only("whole", show(saga.input))
    assert b"north" not in saga.definition().SerializeToString()
    saga.read_only("bound", show(cls(saga.input.amount)))
    recorder.play(saga, Cli('{"amount": 1}'))
    assert recorder.calls == [("show", cls(1, "north"))] * 2


def test_declaring_a_step_takes_no_number_from_a_counter():
    counter = count(1)
    cls = version(("number", str, field(default_factory=lambda: f"invoice-{next(counter)}")))
    saga = Saga("invoice", input=cls)
    saga.read_only("show", RecordingService().step("show", cls, cls)(saga.input))
    saga.definition()
    assert cls().number == "invoice-1"


def test_client_driven_step_may_use_a_computed_default():
    recorder = RecordingService()
    cls = version(("token", UUID, field(default_factory=uuid4)))
    pay = recorder.step("pay", cls)
    request = cls()

    async def scenario():
        async with Rehearsal({"recorder": [recorder.service]}) as rehearsal, rehearsal.client.open() as saga:
            await saga.commit(pivot=saga.defer("pay", pay(request)))

    run(scenario)
    assert recorder.calls == [("pay", request)]


def test_redacted_default_stays_out_of_the_descriptors():
    recorder = RecordingService()
    cls = version(("password", str, field(default="hunter2", repr=False)))
    saga = Saga("login", input=cls)
    saga.read_only("login", recorder.step("login", cls)(saga.input))
    assert b"hunter2" not in saga.definition().SerializeToString()
    recorder.play(saga, Cli("{}"))
    assert recorder.calls == [("login", cls("hunter2"))]


@pytest.mark.parametrize(
    ("hint", "unset", "error"),
    [
        (str, "", "no"),
        (int, 0, 1),
        (Decimal, Decimal("0.00"), ONE),
        (Code, Code.OK, Code.DECLINED),
        (timedelta, timedelta(0), timedelta(seconds=1)),
        (list[str], [], ["no"]),
        (str | None, None, ""),
        (list[str] | None, None, []),
        (Any, None, 0),
    ],
    ids=str,
)
def test_is_set_asks_for_truth_unless_the_field_may_be_none(hint, unset, error):
    cls = version(("error", hint))
    for value, outcome in ((unset, "COMMITTED"), (error, "COMPENSATED")):
        recorder = RecordingService()
        saga = Saga("pay", input=Items)
        pay = recorder.step("pay", Items, cls, cls(value))
        saga.pivot("pay", pay(saga.input), rejected_if=lambda result: is_set(result.error))
        assert state(recorder.play(saga, Items([]))) == outcome


@pytest.mark.parametrize(
    ("hint", "condition"),
    [
        (Size, lambda value: is_one_of(value, "HUGE")),
        (Size, lambda value: not_(is_one_of(value, *Size))),
        (date, lambda value: not_(is_set(value))),
        (Review, lambda value: not_(is_set(value))),
        (UUID, lambda value: is_one_of(value, "none")),
    ],
)
def test_condition_that_can_never_hold_is_refused(hint, condition):
    cls = version(("item", hint))
    saga = Saga("never", input=cls)
    with pytest.raises(DefinitionError, match=r"can never hold: Version\d+\.item"):
        saga.read_only("show", RecordingService().step("show", cls)(saga.input), when=condition(saga.input.item))


def test_none_is_not_replaced_by_the_default_of_its_target():
    recorder = RecordingService()
    cls = version(("currency", str | None))
    quote = recorder.step("quote", cls, cls, cls(None))
    pay = recorder.step("pay", Pay)
    early = Saga("early", input=cls)
    early.pivot("pay", pay(Pay(ONE, early.input.currency)))

    with pytest.raises(InvalidRequestError, match=r"fills Pay\.currency, which does not accept None"):
        recorder.play(early, cls(None))

    late = Saga("late", input=cls)
    late.pivot("pay", pay(Pay(ONE, late.read_only("quote", quote(late.input)).response.currency)))
    assert "fills Pay.currency" in recorder.play(late, cls("GBP")).failure.message

    result = Saga("result", input=cls, output=Pay)
    result.output(Pay)(amount=ONE, currency=result.read_only("quote", quote(result.input)).response.currency)
    with pytest.raises(UnreadableAnswerError, match=r"fills Pay\.currency"):
        recorder.play(result, cls("GBP"))


def test_field_of_a_skipped_step_is_none_empty_or_its_default():
    recorder = RecordingService()
    saga = Saga("skip", input=Items)
    quote = recorder.step("quote", Items, Order)
    pay = recorder.step("pay", Pay)
    order = saga.read_only("quote", quote(saga.input), when=saga.input.urgent).response
    saga.pivot("pay", pay(Pay(ONE, order.currency, order.coupon, order.tags, order.extras)))
    recorder.play(saga, Items([]))
    assert recorder.calls == [("pay", Pay(ONE, "USD", None, [], None))]


@pytest.mark.parametrize("use", ["binding", "condition", "fan-out", "rejected_if", "unread"])
def test_renamed_response_field_stops_the_step_that_reads_it(use):
    recorder = RecordingService()
    saga = Saga("rename", input=Items)
    pick = recorder.step("pick", Items, Items, Items(["a"]), undo=True)
    ship = recorder.step("ship", Items, undo=True)
    rejected_if = (lambda items: is_set(items.skus)) if use == "rejected_if" else None
    items = saga.step("pick", pick(saga.input), rejected_if=rejected_if).response
    if use == "fan-out":
        saga.for_each("ship", items.skus, lambda sku: ship(Items([sku])))
    else:
        request = Items(items.skus if use == "binding" else [], items.urgent)
        saga.step("ship", ship(request), when=is_set(items.skus) if use == "condition" else None)

    renamed = version(("articles", list[str]), ("urgent", bool))(["a"], True)
    found = recorder.play(saga, Items([]), fault=Redeployed("pick", renamed))
    if use == "unread":
        assert state(found) == "COMMITTED"
        assert recorder.calls[-1] == ("ship", Items([], urgent=True))
    else:
        assert "Items.skus" in found.failure.message
        assert "ship" not in [call[0] for call in recorder.calls]


def test_response_of_an_older_class_gets_the_defaults_of_the_definition():
    recorder = RecordingService()
    saga = Saga("older", input=Items)
    quote = recorder.step("quote", Items, Order, Order(ONE))
    pay = recorder.step("pay", Pay)
    order = saga.read_only("quote", quote(saga.input)).response
    saga.pivot("pay", pay(Pay(order.price, order.currency, order.coupon, order.tags)), when=order.fraud_check)

    with_tags = version(("price", Decimal), ("tags", list[str]))(ONE, ["a"])
    recorder.play(saga, Items([]), fault=Redeployed("quote", with_tags))
    assert recorder.calls[1] == ("pay", Pay(ONE, "EUR", "WELCOME", ["a"]))

    # The definition does not hold the result of a factory.
    without_tags = version(("price", Decimal))(ONE)
    failure = recorder.play(saga, Items([]), fault=Redeployed("quote", without_tags)).failure
    assert "lacks Order.tags" in failure.message

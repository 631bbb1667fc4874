"""References inside messages, lists and maps; whole requests; forwarded oneofs."""

import re
from dataclasses import dataclass

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict

from amends import DefinitionError, Saga, Service, method, nested
from amends.errors import InvalidRequestError
from amends.testing import Rehearsal, run
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends_coordinator.core.model.saga import Saga as SagaRow
from amends_coordinator.core.model.states import ACTION
from amends_coordinator.definitions.compiled import CompiledDefinition
from amends_coordinator.definitions.explain import explain
from amends_coordinator.definitions.protobuf.descriptors import message_class
from amends_coordinator.definitions.protobuf.schema import Schema
from amends_coordinator.definitions.validation.registration import InvalidDefinitionError, resolve
from tests.support.definitions.protos import compile_protos
from typed.v1.typed_pb2 import BookRequest, BookResponse, Money, Passenger
from typed.v1.typed_pb2_grpc import TravelServiceServicer

Book = method(TravelServiceServicer.Book, BookRequest, BookResponse)
TREE = compile_protos(
    tree="""package t; service S { rpc M(T) returns (T); }
    message T { string s = 1; repeated T list = 2; map<int32, T> ids = 3; map<string, string> notes = 4; }"""
)


def first_request(definition, given):
    resolved = resolve(definition)
    assert resolve(resolved) == resolved
    compiled = CompiledDefinition(resolved, Schema(resolved.descriptors), ledger_name="l")
    kind = message_class(compiled.schema.message(resolved.input_type))
    times = dict.fromkeys(("created_time", "updated_time", "progress_time", "deadline_time"), 0)
    saga = SagaRow(id="id", plan=compiled.plan, input=ParseDict(given, kind()).SerializeToString(), **times)
    return MessageToDict(kind.FromString(compiled.bind(saga, "a", ACTION)))


def booking(call):
    saga = Saga("s", input=BookRequest)
    saga.read_only("a", call(saga.input))
    return saga.definition()


def tree(*bindings):
    step = {
        "name": "a",
        "kind": "STEP_KIND_PIVOT",
        "action": {"method": "t.S/M", "request": {"bindings": list(bindings)}},
    }
    return ParseDict({"name": "s", "input_type": "t.T", "steps": [step]}, SagaDefinition(descriptors=TREE))


@pytest.mark.parametrize("money", [nested(Money), dict])
def test_references_mix_with_literals(money):
    key = 'a"].é[0]'
    definition = booking(
        lambda given: Book(
            limit=money(currency_code="EUR", units=given.seats),
            tags=["x", given.destination, "y"],
            notes={key: given.destination, "unset": given.email},
        )
    )

    assert first_request(definition, {"seats": 2, "destination": "Oslo"}) == {
        "limit": {"currencyCode": "EUR", "units": "2"},
        "tags": ["x", "Oslo", "y"],
        "notes": {key: "Oslo"},
    }
    assert "tags[1] = input.destination" in explain(resolve(definition)).steps[0].action.fields


@pytest.mark.parametrize("member", [{}, {"email": ""}, {"telephone": "1"}])
def test_oneof_and_whole_message_are_forwarded(member):
    whole = member | {"tags": ["a"], "window": False}
    assert first_request(booking(lambda given: Book(email=given.email, telephone=given.telephone)), whole) == member
    assert first_request(booking(Book.with_request), whole) == whole


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda given: Book(tags=[given.seats]), "tags[0] is of type string, but saga.input.seats"),
        (lambda given: Book(limit=nested(Passenger)(name=given.email)), "not message typed.v1.Passenger"),
        (lambda given: Book(notes=[given.email]), "not this list"),
        (lambda given: Book(notes={1: given.email}), "cannot have the key 1"),
        (lambda given: Book(email=given.email, telephone=given.destination), "exclude each other"),
        (lambda given: Book.with_request(given.limit), "takes typed.v1.BookRequest"),
    ],
)
def test_builder_names_the_mistake(call, error):
    with pytest.raises(DefinitionError, match=re.escape(error)):
        booking(call)


def test_json_targets_create_their_elements():
    definition = tree({"target": "list[1].ids[-3].s", "saga": "SAGA_FIELD_SAGA_ID"}, {"target": "ids[0]", "input": ""})
    assert first_request(definition, {"s": "x"}) == {
        "list": [{}, {"ids": {"-3": {"s": "id"}}}],
        "ids": {"0": {"s": "x"}},
    }


@pytest.mark.parametrize(
    "target",
    [
        "s[0]",
        "list[-1].s",
        "list[1000].s",
        "notes[1]",
        "notes[a]",
        'notes["a"].s',
        r'notes["\ud800"]',
        "ids[4294967296].s",
        "ids[true].s",
        "list[0].",
        "list[07].s",
        "list[0]." * 40 + "s",
    ],
)
def test_invalid_or_overlapping_target_is_refused(target):
    with pytest.raises(InvalidDefinitionError, match=r"bindings\[1\].target"):
        resolve(tree({"target": "list[7]", "input": ""}, {"target": target, "input": "s"}))


@dataclass
class Job:
    name: str


@dataclass
class Order:
    names: tuple[str, ...] = ()
    jobs: tuple[Job, ...] = ()
    extra: Job | None = None


mirror = Service("requests.Mirror", barrier=False)


@mirror.step
async def echo(order: Order) -> Order:
    return order


@dataclass
class Report:
    orders: list[Order]
    by_number: dict[int, Job]


def test_dataclasses_hold_references_at_any_depth():
    saga = Saga("s", input=Order, output=Report)
    each = saga.for_each(
        "each", saga.input.names, lambda name: echo(Order(jobs=[Job("x"), Job(name)])), kind="read_only"
    )
    saga.output(Report)(
        orders=each.responses, by_number={1: saga.input.extra, 2: Job(saga.input.extra.name), 3: Job("z")}
    )

    async def main():
        async with Rehearsal({"mirror": [mirror]}) as rehearsal:
            return await rehearsal.run(saga, Order(names=["a"], extra=Job("e")))

    assert run(main).output == Report([Order(jobs=(Job("x"), Job("a")))], {1: Job("e"), 2: Job("e"), 3: Job("z")})


@dataclass
class Batch:
    orders: list[Order | None]


def test_refusal_of_a_missing_item_names_its_list():
    saga = Saga("s", input=Batch)
    saga.for_each("each", saga.input.orders, echo, kind="read_only")

    async def main():
        async with Rehearsal({"mirror": [mirror]}) as rehearsal:
            await rehearsal.run(saga, Batch([None]))

    with pytest.raises(InvalidRequestError, match=r"an item of Batch\.orders has no value"):
        run(main)

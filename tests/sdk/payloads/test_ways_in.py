"""However a payload reaches a saga, its class's checks run before a step gets one of its fields."""

import json
from dataclasses import dataclass, make_dataclass
from datetime import timedelta
from functools import reduce
from typing import Annotated, NamedTuple

import grpc
import pydantic
import pytest
from annotated_types import Predicate
from google.protobuf.json_format import ParseDict

from amends import InvalidRequestError, Rejected, Saga, nested
from amends._client.start_requests import StoredStart, start_request
from amends._payloads import message_class
from amends._steps.python_steps import handlers
from amends.testing import Rehearsal, run
from amends.v1.operator_service_pb2 import RerunSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import RegisterSagaDefinitionRequest, StartSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.support.definitions.recording import Cli, Grpcurl, OtherClass, RecordingService, Refused, state

pytestmark = pytest.mark.unit


def is_positive(amount):
    return amount > 0


def positive(amount):
    if not is_positive(amount):
        raise ValueError("amount must be positive")
    return amount


@dataclass
class Debit:
    amount: int


@dataclass
class CheckedDataclass:
    amount: int

    def __post_init__(self):
        positive(self.amount)


@pydantic.dataclasses.dataclass
class PredicateDataclass:
    amount: Annotated[int, Predicate(is_positive)]


class FieldModel(pydantic.BaseModel):
    amount: Annotated[int, pydantic.AfterValidator(positive)]


class WholeModel(pydantic.BaseModel):
    amount: int

    @pydantic.model_validator(mode="after")
    def check(self):
        positive(self.amount)
        return self


@dataclass
class DataclassHolder:
    debit: WholeModel


class ModelHolder(pydantic.BaseModel):
    debit: CheckedDataclass


class Shape(NamedTuple):
    """A class that refuses a negative `amount`, and the class of its field `debit` if that holds the amount."""

    cls: type
    inner: type | None = None

    def fields(self, amount):
        return {"debit": {"amount": amount}} if self.inner else {"amount": amount}

    def amount_of(self, value):
        return reduce(getattr, ("debit", "amount") if self.inner else ("amount",), value)

    def message(self, amount):
        """Return what a client's generated code would send."""
        return ParseDict(self.fields(amount), message_class(self.cls)())

    def unchecked(self, amount):
        """Return a value of a class that has the same name and fields, but no validator."""
        name, value = ("debit", Debit(amount)) if self.inner else ("amount", amount)
        return make_dataclass(self.cls.__name__, [(name, type(value))])(value)


SHAPES = [
    *map(Shape, (CheckedDataclass, PredicateDataclass, FieldModel, WholeModel)),
    Shape(DataclassHolder, WholeModel),
    Shape(ModelHolder, CheckedDataclass),
]
PAYLOADS = {
    "cli": lambda shape, amount: Cli(json.dumps(shape.fields(amount))),
    "grpcurl": lambda shape, amount: Grpcurl(json.dumps(shape.fields(amount))),
    "generated message": Shape.message,
    "class without validators": lambda shape, amount: OtherClass(shape.unchecked(amount)),
}


@pytest.fixture(params=SHAPES, ids=lambda shape: shape.cls.__name__)
def shape(request):
    return request.param


@pytest.fixture
def recorder():
    return RecordingService()


def debiting(recorder, shape):
    saga = Saga("debit", input=shape.cls)
    saga.pivot("debit", recorder.step("debit", Debit)(Debit(shape.amount_of(saga.input))))
    return saga


def rehearse(recorder, scenario):
    async def main():
        async with Rehearsal({"recorder": [recorder.service]}) as rehearsal:
            await scenario(rehearsal)

    run(main)


async def register(rehearsal, saga):
    request = RegisterSagaDefinitionRequest(definition=saga.definition())
    await SagaServiceStub(rehearsal.channel).RegisterSagaDefinition(request)


@pytest.mark.parametrize("sender", PAYLOADS)
def test_start_is_checked(recorder, shape, sender):
    saga = debiting(recorder, shape)

    with pytest.raises((Refused, InvalidRequestError), match="positive"):
        recorder.play(saga, PAYLOADS[sender](shape, -500))

    recorder.play(saga, PAYLOADS[sender](shape, 5))
    assert recorder.calls == [("debit", Debit(5))]


@pytest.mark.parametrize("sender", PAYLOADS)
def test_signal_is_checked(recorder, shape, sender):
    saga = Saga("approval", input=Debit)
    approved = saga.wait_for("approved", shape.cls).response
    saga.pivot("debit", recorder.step("debit", Debit)(Debit(shape.amount_of(approved))))

    with pytest.raises((Refused, InvalidRequestError), match="positive"):
        recorder.play(saga, Debit(0), signals=[("approved", shape.cls, PAYLOADS[sender](shape, -500))])

    recorder.play(saga, Debit(0), signals=[("approved", shape.cls, PAYLOADS[sender](shape, 5))])
    assert recorder.calls == [("debit", Debit(5))]


def test_start_is_checked_even_if_the_saga_reads_no_field(recorder, shape):
    saga = Saga("fee", input=shape.cls)
    saga.pivot("debit", recorder.step("debit", Debit)(Debit(1)))

    with pytest.raises(Refused, match="positive"):
        recorder.play(saga, PAYLOADS["grpcurl"](shape, -500))


def test_bound_input_of_a_child_is_checked(recorder, shape):
    parent = Saga("parent", input=Debit)
    amount = parent.input.amount
    fields = {"debit": nested(shape.inner)(amount=amount)} if shape.inner else {"amount": amount}
    parent.pivot("child", debiting(recorder, shape).bind(shape.cls)(**fields))

    assert "positive" in recorder.play(parent, Debit(-500)).failure.message
    assert recorder.calls == []

    assert state(recorder.play(parent, Debit(5))) == "COMMITTED"


@pytest.mark.parametrize("by_name", [False, True])
def test_outbox_start_is_checked(recorder, shape, by_name):
    saga = debiting(recorder, shape)
    target = saga.name if by_name else saga
    row = StoredStart.encode(target, start_request(target, shape.message(-500), "s", None, None))

    async def scenario(rehearsal):
        await register(rehearsal, saga)
        with pytest.raises(InvalidRequestError, match="positive"):
            await rehearsal.client.start_stored(StoredStart(row), timedelta(minutes=1))

    rehearse(recorder, scenario)


@pytest.mark.parametrize("claims_to_be_built", [False, True])
def test_edited_copy_of_a_validated_input_is_checked(recorder, shape, claims_to_be_built):
    """The coordinator sends marks beside a payload, and ignores them there when the payload comes back."""
    saga = debiting(recorder, shape)

    async def scenario(rehearsal):
        await recorder.start(rehearsal, saga, PAYLOADS["grpcurl"](shape, 5))
        copied = (await rehearsal.settled("s")).input
        message = message_class(shape.cls).FromString(copied.value)
        message.MergeFrom(shape.message(-500))
        copied.value = message.SerializeToString()

        request = StartSagaRequest(
            saga_id="copy", definition_name="debit", input=copied, input_built=claims_to_be_built
        )
        with pytest.raises(grpc.aio.AioRpcError, match="positive"):
            await SagaServiceStub(rehearsal.channel).StartSaga(
                request, metadata=[("amends-max-response-bytes", "9999")]
            )

    rehearse(recorder, scenario)


def test_value_from_a_copy_of_the_class_with_another_version_is_checked(recorder):
    members = {"__post_init__": lambda _self: None, "__amends_version__": 2}
    lenient = make_dataclass("CheckedDataclass", [("amount", int)], namespace=members)
    saga = debiting(recorder, Shape(CheckedDataclass))

    with pytest.raises(Refused, match="positive"):
        recorder.play(saga, OtherClass(lenient(-500)))

    recorder.play(saga, OtherClass(lenient(5)))
    assert recorder.calls == [("debit", Debit(5))]


def test_without_a_service_that_has_the_class_only_a_value_from_a_constructor_starts(recorder, monkeypatch):
    members = {"__post_init__": lambda _self: None, "__amends_version__": 2}
    other_version = make_dataclass("CheckedDataclass", [("amount", int)], namespace=members)
    saga = debiting(recorder, Shape(CheckedDataclass))
    monkeypatch.setattr(handlers, "codec_named", lambda _name: None)  # as in a process without the class

    with pytest.raises(Refused, match=r"Call builds\(CheckedDataclass\)"):
        recorder.play(saga, Grpcurl('{"amount": 5}'))

    recorder.play(saga, OtherClass(other_version(5)))
    assert recorder.calls == [("debit", Debit(5))]


def test_rerun_is_checked_by_the_class_of_its_version(recorder, shape):
    def decline(_request):
        raise Rejected("declined")

    refused = shape.unchecked(-500)
    old = Saga("debit", input=type(refused))
    old.pivot("decline", recorder.step("decline", Debit, None, decline)(Debit(0)))
    new = debiting(recorder, shape)

    async def scenario(rehearsal):
        operator = OperatorServiceStub(rehearsal.channel)
        await rehearsal.client.run(old, refused, saga_id="invalid")
        accepted = type(refused)(**vars(shape.unchecked(5)))
        await rehearsal.client.run(old, accepted, saga_id="valid")
        await register(rehearsal, new)

        with pytest.raises(grpc.aio.AioRpcError, match="positive"):
            await operator.RerunSaga(RerunSagaRequest(saga_id="invalid", reason="fixed"))

        rerun = await operator.RerunSaga(RerunSagaRequest(saga_id="valid", reason="fixed"))
        await rehearsal.settled(rerun.rerun_saga_id)

    rehearse(recorder, scenario)
    assert recorder.calls[2:] == [("debit", Debit(5))]

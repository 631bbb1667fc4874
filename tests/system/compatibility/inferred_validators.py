"""Classes whose validators release 0.11.0 described by reading their code. It uses only what that release has."""

from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

from pydantic import BaseModel, Field, field_validator

from amends import Saga, Service
from amends._client.start_requests import StoredStart, start_request
from amends.v1.registry_service_pb2 import RegisterParticipantRequest

try:
    from amends._payloads import message_class
    from amends._payloads.declarations import payload_classes
    from amends._steps.services import files_of
except ModuleNotFoundError:  # Release 0.11.0 has them in other folders.
    from amends._definition.payloads import message_class
    from amends._definition.payloads.declarations import payload_classes
    from amends.participant._dispatch.services import files_of

settings = SimpleNamespace(region="north")


def strip_prefix(number):
    if not number.startswith("ORD-"):
        raise ValueError("no prefix")
    return number[4:]


def add(fee, order):
    if order.amount != 100:
        raise RuntimeError("the fee was added before")
    order.amount += fee


add_fee = partial(add, 30)


@dataclass
class Prefixed:
    number: str
    note: str = ""

    def __post_init__(self):
        self.number = strip_prefix(self.number)


@dataclass
class HiddenFee:
    """Release 0.11.0 saw no field that this validator reads."""

    amount: int

    def __post_init__(self):
        add_fee(self)


@dataclass
class Versioned:
    __amends_version__ = 1

    amount: int
    note: str = ""

    def __post_init__(self):
        add(30, self)


class Model(BaseModel):
    number: str = Field(pattern="^ORD-")
    amount: int = Field(1, gt=0)

    @field_validator("number")
    @classmethod
    def without_prefix(cls, number):
        return strip_prefix(number)


class Regional(BaseModel):
    amount: int
    region: str = Field(default_factory=lambda: settings.region)


@dataclass
class Checked:
    amount: int

    def __post_init__(self):
        if self.amount <= 0:
            raise ValueError("the amount must be positive")


@dataclass
class Debit:
    amount: int


VALUES = [Prefixed("ORD-17"), HiddenFee(100), Versioned(100), Model(number="ORD-17")]
service = Service("inferred.Orders", barrier=False)
received = []


def recording_step(cls):
    async def record(request):
        received.append(request)

    record.__annotations__ = {"request": cls, "return": None}
    return service.step(record, name=f"take_{cls.__name__.lower()}")


take = {cls: recording_step(cls) for cls in (*map(type, VALUES), Regional, Debit)}


def waiting(name, input_class):
    """Return a saga that goes on once it gets the signal `go`."""
    saga = Saga(name, input=input_class)
    saga.wait_for("go", Debit, timeout=timedelta(minutes=10))
    return saga


def row(saga, value):
    return StoredStart.encode(saga, start_request(saga, value, saga.name, None, None)).hex()


async def validated_starts():
    """Return a stored start for each of `VALUES`, whose saga passes it to a step."""
    rows = []
    for value in VALUES:
        saga = waiting(type(value).__name__.lower(), type(value))
        saga.pivot("take", take[type(value)](saga.input))
        rows.append(row(saga, value))
    return rows


async def start_without_a_setting():
    """Return a stored start whose definition leaves a default factory to the participant."""
    saga = waiting("regional", Debit)
    saga.pivot("take", take[Regional].bind(Regional)(amount=saga.input.amount))
    return row(saga, Debit(4))


async def unchecked_start():
    """Return a stored start of a message that no constructor has seen. No step gets the whole input."""
    saga = waiting("debit", Checked)
    saga.pivot("take", take[Debit](Debit(saga.input.amount)))
    return row(saga, message_class(Checked)(amount=-500))


async def registration():
    files = files_of([service.descriptor])
    request = RegisterParticipantRequest(
        name="orders", services=[service.name], descriptors=files, payload_classes=payload_classes(files)
    )
    return request.SerializeToString().hex()

"""Values survive the trip to a model and back, secrets never reach it, and validators run once."""

import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest
from google.protobuf import any_pb2, descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.wrappers_pb2 import StringValue
from pydantic import BaseModel, ConfigDict, Field, SecretBytes, SecretStr, computed_field, field_validator
from pydantic.alias_generators import to_camel

from amends.adk import saga_stage, saga_tool
from amends.adk._payloads.values import to_json
from shop.payments.v1.payments_pb2 import AuthorizeRequest
from tests.sdk.adk.chat import agent, effects, hooks, jobs, record, with_chat

BIG = 2**62 + 1
BINARY = bytes([0, 251, 255, 254])
received = []


class Size(Enum):
    SMALL = 1
    LARGE = "large"
    PAIR = (1, 2)


class Card(BaseModel):
    kind: Literal["card"] = "card"
    data: str


class Scan(BaseModel):
    kind: Literal["scan"] = "scan"
    data: bytes


@dataclass(frozen=True)
class Plain:
    binary: bytes
    big: int
    amount: Decimal
    sizes: tuple[Size, ...]
    moments: tuple[datetime, date, time, timedelta]
    key: UUID
    ratio: float
    by_number: dict[int, list[bytes]]
    numbers: frozenset[int]
    untyped: dict[str, Any]
    either: int | str
    message: AuthorizeRequest
    note: str | None = "default"
    tags: list[str] | None = None


class Modelled(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, strict=True)

    due_date: date
    total_amount: Decimal = Field(gt=0, max_digits=30)
    big_number: int
    ways_to_pay: list[Annotated[Card | Scan, Field(discriminator="kind")]]
    gift_note: str | None = Field("default", max_length=20, description="Printed on the card")


@dataclass
class Everything:
    plain: Plain
    modelled: Modelled


MOMENTS = (datetime(2030, 1, 2, 3, 4, 5, 6, UTC), date(2030, 1, 2), time(3, 4), timedelta(days=-1, microseconds=1))
MODELLED = Modelled(
    dueDate=date(2030, 1, 2),
    totalAmount=Decimal("12345678901234567890.10"),
    bigNumber=-BIG,
    waysToPay=[Card(data="abcd"), Scan(data=BINARY)],
    giftNote=None,
)
PLAIN = Plain(
    *(BINARY, BIG, Decimal("0.10"), tuple(Size), MOMENTS, uuid4(), float("inf"), {BIG: [BINARY]}, frozenset({1, BIG})),
    *({"n": [BIG, "1", None]}, BIG, AuthorizeRequest(customer_id="c", amount={"minor_units": BIG}), None, []),
)
EVERYTHING = Everything(PLAIN, MODELLED)


@jobs.step
async def load(request: StringValue) -> Everything:
    return EVERYTHING


@jobs.step
async def store(request: Everything) -> None:
    received.append(request)


@jobs.step
async def store_model(request: Modelled) -> None:
    received.append(request)


def through_a_model_api(content):
    """Model APIs carry JSON with doubles as its only numbers."""
    return json.loads(json.dumps(content, allow_nan=False), parse_int=float)


@with_chat
async def test_response_is_a_valid_and_equal_request(chat):
    received.clear()
    await chat.start(chat.sequence(agent("reader", ("load", {"value": "x"}), tool=saga_tool(load, read_only=True))))
    shown = through_a_model_api(chat.responses()[0])

    without_bytes = {**shown["modelled"], "waysToPay": []}
    writers = [
        agent("by_tool", ("store", shown), tool=saga_tool(store, read_only=True)),
        agent("planner", says=[json.dumps(shown)], output_key="plan"),
        saga_stage(store, input_key="plan", read_only=True),
        saga_stage(store_model, request=lambda state: without_bytes, read_only=True),
    ]
    assert await chat.start(chat.sequence(*writers)) == ("committed", "")
    assert received == [EVERYTHING, EVERYTHING, MODELLED.model_copy(update={"ways_to_pay": []})]


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"bigNumber": float(BIG)}, "bigNumber: this number may have been rounded"),
        ({"bigNumber": str(2**64)}, "more than 64 bits"),
        ({"totalAmount": "0"}, "totalAmount: Input should be greater than 0"),
        ({"waysToPay": [{"kind": "scan", "data": "not base64!"}]}, "waysToPay.0.data: expected Base64"),
        ({"waysToPay": [{"kind": "cash"}]}, "does not match any of the expected tags"),
        ({"waysToPay": [{"kind": "card", "data": "", "pin": "1"}]}, "pin: Extra inputs are not permitted"),
    ],
)
@with_chat
async def test_invalid_value_is_named(chat, change, error):
    tool = saga_tool(store_model, read_only=True)
    await chat.start(chat.sequence(agent("only", ("store_model", {**to_json(MODELLED), **change}), tool=tool)))
    assert error in chat.responses()[0]["error"]


def test_schema_has_aliases_defaults_constraints_and_discriminators():
    schema = saga_tool(store_model, read_only=True)._get_declaration().parameters_json_schema
    note = schema["properties"]["giftNote"]
    ways = schema["properties"]["waysToPay"]["items"]
    assert schema["required"] == ["dueDate", "totalAmount", "bigNumber", "waysToPay"]
    assert note["default"] == "default"
    assert note["description"] == "Printed on the card"
    assert note["anyOf"][0]["maxLength"] == 20
    assert ways["discriminator"]["propertyName"] == "kind"
    assert len(ways["oneOf"]) == 2
    assert schema["$defs"]["Scan"]["properties"]["data"]["description"] == "Base64"


@dataclass(frozen=True)
class Token:
    label: str = "shown"
    value: str = field(default="hush-1", repr=False)


@pydantic.dataclasses.dataclass
class Pin:
    digits: str = field(default="hush-2", repr=False)


class Account(BaseModel):
    name: str
    password: SecretStr
    keys: dict[str, list[SecretBytes]] = {}
    hint: str = Field("hush-3", repr=False)
    internal: str = Field("hush-4", exclude=True)
    token: Token = Token()
    nested: dict[str, list[Token | Pin | None]] = {}

    @computed_field
    def leak(self) -> str:
        return self.password.get_secret_value()


ACCOUNT = Account(
    name="ann",
    password="hush-5",
    keys={"a": [b"hush-6"]},
    hint="hush-7",
    token=Token(value="hush-8"),
    nested={"a": [Token(value="hush-9"), Pin("hush-10"), None]},
)


@jobs.step
async def sign_up(request: StringValue) -> Account:
    return ACCOUNT


@jobs.step
async def log_in(request: Account) -> None:
    received.append(request)


@pytest.mark.parametrize("by_tool", [False, True])
@with_chat
async def test_secrets_reach_later_steps_but_no_model_or_session(chat, by_tool):
    received.clear()
    options = {"output_key": "account", "read_only": True}
    first = saga_stage(sign_up, request=lambda state: "ann", **options)
    if by_tool:
        first = agent("first", ("sign_up", {"value": "ann"}), tool=saga_tool(sign_up, **options))
    asking = agent("asking", ("approve", {}), instruction="{account}", tool=saga_tool(log_in, read_only=True))
    root = chat.sequence(
        first,
        asking,
        saga_stage(log_in, input_key="account", read_only=True, require_confirmation=True),
        saga_stage(log_in, request=lambda state: state["account"], read_only=True, name="again"),
        after_commit=[saga_stage(log_in, input_key="account")],
    )

    await chat.start(root, True)
    await chat.answer(0)

    assert await chat.answer(1) == ("committed", "")
    assert received == [ACCOUNT] * 3
    assert chat.state["account"] == {
        "name": "ann",
        "token": {"label": "shown"},
        "nested": {"a": [{"label": "shown"}, {}, None]},
    }
    assert "shown" in asking.model.requests[0]
    assert "hush" not in str([asking.model.requests, chat.events, chat.state])


@pytest.mark.parametrize("build", [lambda given: given, lambda given: Account(**given)])
@with_chat
async def test_invalid_input_does_not_quote_a_secret(chat, build):
    stage = saga_stage(log_in, request=lambda state: build({"password": "hush"}), read_only=True)
    _, reason = await chat.start(chat.sequence(stage))
    assert "name: Field required" in reason
    assert "hush" not in reason


def test_redacted_message_fields_are_left_out_at_every_depth():
    file = descriptor_pb2.FileDescriptorProto(name="agents/vault.proto", package="agents", syntax="proto3")
    file.dependency.append("google/protobuf/any.proto")
    vault = file.message_type.add(name="Vault")
    vault.field.add(name="code", number=1, type="TYPE_STRING").options.debug_redact = True
    vault.field.add(name="inner", number=2, type="TYPE_MESSAGE", type_name=".agents.Vault", label="LABEL_REPEATED")
    vault.field.add(name="packed", number=3, type="TYPE_MESSAGE", type_name=".google.protobuf.Any")
    descriptor_pool.Default().Add(file)
    kind = message_factory.GetMessageClass(descriptor_pool.Default().FindMessageTypeByName("agents.Vault"))
    (packed := any_pb2.Any()).Pack(kind(code="hush"))

    assert to_json(kind(code="hush", inner=[kind(code="hush", packed=packed)])) == {
        "inner": [{"inner": [], "packed": {"@type": "type.googleapis.com/agents.Vault", "inner": []}}]
    }


validated = []


class Fee(BaseModel):
    cents: int
    reference: UUID = Field(default_factory=uuid4)

    @field_validator("cents")
    @classmethod
    def add_fee(cls, cents):
        validated.append(cents)
        return cents + 30


@jobs.step
async def bill(fee: Fee) -> Fee:
    received.append(fee)
    record(f"bill {fee.cents}")
    return fee


@bill.compensate
async def waive(fee: Fee, response: Fee | None) -> None:
    record(f"waive {fee.cents}")


@with_chat
async def test_validator_runs_once_despite_a_crash_a_repeat_and_later_stages(chat):
    validated.clear()
    hooks["bill 130"] = chat.kill
    cashier = agent("cashier", *[("bill", {"cents": 100})] * 2, tool=saga_tool(bill, output_key="fee"))
    root = chat.sequence(cashier, saga_stage(bill, input_key="fee"), after_commit=[saga_stage(bill, input_key="fee")])
    await chat.start(root, True)
    assert await chat.resume() == ("committed", "")
    assert effects == ["bill 130"] * 3
    assert validated == [100]


class Bills(BaseModel):
    fees: list[Fee] = Field(alias="allFees")


@jobs.step
async def quote(request: StringValue) -> Bills:
    return Bills(allFees=[Fee(cents=100)])


@pytest.mark.parametrize("source", ["plan", "part of a plan", "part of a response", "changed plan"])
@with_chat
async def test_value_that_has_been_validated_is_not_changed_again(chat, source):
    def changed(state):
        state["plan"]["cents"] = 200
        return state["plan"]

    whole = agent("planner", says=['{"cents": 100}'], output_schema=Fee, output_key="plan")
    nested = agent("planner", says=['{"allFees": [{"cents": 100}]}'], output_schema=Bills, output_key="plan")
    quoting = saga_stage(quote, request=lambda state: "x", output_key="plan", read_only=True)
    first, request = {
        "plan": (whole, lambda state: state["plan"]),
        "part of a plan": (nested, lambda state: state["plan"]["fees"][0]),
        "part of a response": (quoting, lambda state: state["plan"]["allFees"][0]),
        "changed plan": (whole, changed),
    }[source]

    await chat.start(chat.sequence(first, agent("asking", ("approve", {})), saga_stage(bill, request=request)), True)
    await chat.answer(0)

    assert effects == ["bill 230" if source == "changed plan" else "bill 130"]
    assert str(received[-1].reference) in str(chat.state["plan"])

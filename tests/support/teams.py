"""Two teams on one coordinator. Team A is granted `a.*`, team B `b.*`, and both import the package `common`."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache

import grpc
from google.protobuf import text_format
from google.protobuf.any_pb2 import Any
from google.protobuf.message_factory import GetMessageClass

from amends import Credentials
from amends._client.connection.channel import open_channel
from amends.v1 import saga_service_pb2 as pb
from amends.v1.operator_service_pb2 import ListAuditEntriesRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.registry_service_pb2 import RegisterParticipantRequest
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.auth.principals import create_token
from amends_coordinator.definitions.protobuf.schema import Schema
from tests.support.definitions.protos import compile_protos

CARD = "canary-card"
PIN = "canary-pin"
PAY = "b.v1.Pay"
STORE = "a.v1.Store"
PLAINTEXT = dict.fromkeys(("tls_cert_file", "tls_key_file", "tls_client_ca_file", "participant_ca_file"), "")

BOTH_ROLES = ["initiator", "participant"]
PRINCIPALS = {
    "a": {"roles": BOTH_ROLES, "definitions": ["a-*", "client:a-*"], "calls": ["a.*"]}
    | {"participants": ["a-*"], "serves": ["a.*"]},
    "b": {"roles": BOTH_ROLES, "definitions": ["b-*", "client:b-*"], "calls": ["b.*"], "saga_ids": ["b-*"]}
    | {"participants": ["b-*"], "serves": ["b.*"]},
    "b-wide": {"roles": ["participant"], "participants": ["*"], "serves": ["b.*"]},
    # These grants overlap team B's names.
    "a-wide": {"roles": BOTH_ROLES, "definitions": ["*"], "calls": ["a.*"], "participants": ["*"], "serves": ["a.*"]},
    "by-name": {"roles": ["initiator"], "definitions": ["b-*"]},
}

COMMON = "package common; message Money { int64 units = 1; string pin = 2 [debug_redact = true]; }"
B_PROTO = """package b.v1; import "common.proto"; import "amends/v1/annotations.proto";
message Order { string owner = 1; string card = 2 [debug_redact = true]; common.Money money = 3; }
message Approval { string owner = 1; }
service Pay {
  rpc Charge(Order) returns (Order) { option (amends.v1.step) = { compensation: "Refund" }; }
  rpc Refund(Order) returns (Order);
  rpc Ship(Order) returns (Order);
}"""
A_PROTO = """package a.v1; import "common.proto"; import "b.proto";
message Item { string owner = 1; string card = 2; common.Money money = 3; b.v1.Approval approval = 4; }
service Store { rpc Put(Item) returns (Item); rpc Undo(Item) returns (Item); }"""

EDITS = {
    "none": {},
    "compensation": {'"Refund"': '"a.v1.Store/Undo"'},
    "no marks": {" [debug_redact = true]": ""},
    "more marks": {"string owner = 1;": "string owner = 1 [debug_redact = true];"},
    "renamed fields": {"string card = 2 [debug_redact = true]": "string note = 2", "string pin": "string memo"},
    "added fields": {"money = 3;": "money = 3; string extra = 9;", "units = 1;": "units = 1; string extra = 9;"},
    "conflicting type": {"string owner = 1;": "int64 owner = 1;"},
    "conflicting shared type": {"int64 units": "string units"},
    "conflicting method": {"Ship(Order) returns (": "Ship(Order) returns (stream "},
}
"""What team A changes in its copies of team B's file and of the shared file."""


@cache
def b_files():
    return compile_protos(common=COMMON, b=B_PROTO)


@cache
def a_files(edit="none"):
    copies = {"common": COMMON, "b": B_PROTO}
    for old, new in EDITS[edit].items():
        copies = {name: text.replace(old, new) for name, text in copies.items()}
    return compile_protos(**copies, a=A_PROTO)


@cache
def order_class():
    return GetMessageClass(Schema(b_files()).message("b.v1.Order"))


def order(owner="ada"):
    packed = Any()
    packed.Pack(order_class()(owner=owner, card=CARD, money={"units": 5, "pin": PIN}))
    return packed


def step(name, method, kind="PIVOT", *, copies=("owner", "card", "money"), more=""):
    bindings = " ".join(f'bindings {{ target: "{each}" input: "{each}" }}' for each in copies)
    action = f'action {{ method: "{method}" request {{ {bindings} }} }}'
    return f'steps {{ name: "{name}" kind: STEP_KIND_{kind} {action} {more} }}'


def definition(name, *steps, input_type="b.v1.Order", timeout_s=3600):
    """A definition without descriptors, so the coordinator takes them from the participants."""
    text = f'name: "{name}" input_type: "{input_type}" timeout {{ seconds: {timeout_s} }} {" ".join(steps)}'
    return text_format.Parse(text, SagaDefinition())


def b_definition(name="b-order", **options):
    return definition(name, step("charge", f"{PAY}/Charge", "COMPENSATABLE"), step("ship", f"{PAY}/Ship"), **options)


def a_definition(name="a-put", more=""):
    return definition(name, step("put", f"{STORE}/Put", copies=(), more=more), input_type="a.v1.Item")


def waiting_definition(name):
    wait = 'steps { name: "wait" kind: STEP_KIND_READ_ONLY signal { message_type: "google.protobuf.Empty" } }'
    return definition(name, wait, input_type="google.protobuf.Empty")


class Echo(grpc.GenericRpcHandler):
    """Returns each request, rejects shipping to "nowhere", and keeps calls for "crowd" until `released` is set."""

    def __init__(self):
        self.calls = []
        self.address = ""
        self.waiting = 0
        self.released = asyncio.Event()

    def service(self, handler_call_details):
        async def handle(request, context):
            self.calls.append((handler_call_details.method, request))
            if b"nowhere" in request and handler_call_details.method.endswith("Ship"):
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "no such address")
            if b"crowd" in request:
                self.waiting += 1
                await self.released.wait()
            return request

        return grpc.unary_unary_rpc_method_handler(handle)


class Caller:
    """The API with one principal's token."""

    def __init__(self, channel):
        self.channel = channel
        self.sagas = SagaServiceStub(channel)
        self.registry = RegistryServiceStub(channel)
        self.operator = OperatorServiceStub(channel)

    async def announce(self, name, service, files, server, instance_id="i1"):
        instance = {"instance_id": instance_id, "address": server.address}
        request = RegisterParticipantRequest(name=name, services=[service], descriptors=files, instance=instance)
        await self.registry.RegisterParticipant(request)

    async def register(self, written, *, make_default=False):
        request = pb.RegisterSagaDefinitionRequest(definition=written, make_default=make_default)
        return (await self.sagas.RegisterSagaDefinition(request)).definition

    async def default_version(self, name):
        return (await self.sagas.GetSagaDefinition(pb.GetSagaDefinitionRequest(name=name))).definition.version

    async def start(self, name, payload, *, wait_s=None, **fields):
        wait = None if wait_s is None else {"seconds": wait_s}
        request = pb.StartSagaRequest(definition_name=name, input=payload, wait_timeout=wait, **fields)
        return (await self.sagas.StartSaga(request)).saga

    async def open(self, name, saga_id=""):
        """Open a client-driven saga, and return the fields that its requests need."""
        opened = await self.sagas.OpenSaga(pb.OpenSagaRequest(saga_id=saga_id, name=name, idle_timeout={"seconds": 60}))
        return {"saga_id": opened.saga.saga_id, "driver": opened.driver}

    async def audit_log(self):
        return (await self.operator.ListAuditEntries(ListAuditEntriesRequest(page_size=1000))).audit_entries[::-1]


class Teams:
    """A running coordinator, a caller for each principal, and a server for each team."""

    def __init__(self):
        self.callers = {}
        self.a_server = Echo()
        self.b_server = Echo()

    def __getitem__(self, principal):
        return self.callers[principal]

    async def announce_a(self, edit="none", name="a-store"):
        await self["a"].announce(name, STORE, a_files(edit), self.a_server)

    async def announce_b(self, instance_id="i1"):
        await self["b"].announce("b-pay", PAY, b_files(), self.b_server, instance_id)


@asynccontextmanager
async def two_teams(site, **settings):
    for name in PRINCIPALS.keys() - site.tokens.keys():
        site.tokens[name] = create_token(site.auth_file, name=name, **PRINCIPALS[name])

    teams = Teams()
    async with AsyncExitStack() as stack:
        for echo in (teams.a_server, teams.b_server):
            server = grpc.aio.server(handlers=[echo])
            echo.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            await server.start()
            stack.push_async_callback(server.stop, None)

        await stack.enter_async_context(site.coordinator(**PLAINTEXT, participant_lease_s=600, **settings))
        callers = {name: Credentials(token=site.tokens[name]) for name in (*PRINCIPALS, "operator", "viewer")}
        for name, credentials in (
            callers | {"revealing": Credentials(token=site.tokens["operator"], reveal=True)}
        ).items():
            teams.callers[name] = Caller(await stack.enter_async_context(open_channel(site.address, credentials)))

        yield teams


async def refusal(call):
    """Return the status name and message of a call that must fail."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return f"{error.code().name}: {error.details()}"
    raise AssertionError("the call succeeded")

"""Every kind of start takes the same lock, and registration refuses a lock that cannot work."""

import asyncio
import json
from dataclasses import dataclass, field
from datetime import date
from enum import Enum
from uuid import UUID

import grpc
import pytest
from google.protobuf import json_format
from google.protobuf.duration_pb2 import Duration
from pydantic import BaseModel, field_validator
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from typer.testing import CliRunner

import amends
from amends import Saga, Service, outbox
from amends.cli.app import app
from amends.cli.operator.payloads import pool_of
from amends.v1.saga_definition_pb2 import Lock
from amends.v1.saga_service_pb2 import GetSagaDefinitionRequest, RegisterSagaDefinitionRequest, StartSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.support.ledger.files import ledger_file
from tests.support.security import store
from tests.support.waiting import pause
from tests.system.sagas.locks.desk import Go

pytestmark = pytest.mark.slow

GUEST = UUID("0e9f7a1c-5b7e-4a57-9a39-0f4f0a2b6c11")
DAY = date(2027, 1, 2)


class Wing(Enum):
    EAST = "east"


@dataclass
class Visit:
    guest: UUID
    day: date
    wing: Wing = Wing.EAST
    room: int = 7
    floor: str = "ground"


@dataclass
class Computed:
    site: str = field(default_factory=lambda: "oslo")


class Member(BaseModel):
    email: str

    @field_validator("email")
    @classmethod
    def in_lower_case(cls, email):
        return email.lower()


lobby = Service("locks.Lobby", barrier=False)
lobby.builds(Computed)
lobby.builds(Member)


@lobby.step
async def greet(request: Go) -> None:
    pass


def locking(kind, *names):
    """No step reads the locked fields, so only the locks need their defaults and validators."""
    saga = Saga(kind.__name__.lower(), input=kind)
    for name in names:
        saga.lock(name, getattr(saga.input, name))
    saga.wait_for("go", Go)
    saga.pivot("greet", greet(Go()))
    return saga


visit = locking(Visit, "guest", "day", "wing", "room", "floor")


@pytest.fixture
async def client(tmp_path):
    async with amends.embedded(ledger_file(tmp_path / "ledger.db"), services=[lobby]) as embedded:
        yield embedded


@pytest.fixture
async def sagas(client):
    async with grpc.aio.insecure_channel(client.target) as channel:
        yield SagaServiceStub(channel)


async def start_by_cli(client, sagas, name, fields):
    arguments = ["saga", "start", name, "--id", "second", "--input", json.dumps(fields), "--coordinator", client.target]
    done = await asyncio.to_thread(CliRunner().invoke, app, arguments, catch_exceptions=False)
    assert done.exit_code == 0, done.output


async def start_like_grpcurl(client, sagas, name, fields):
    definition = (await sagas.GetSagaDefinition(GetSagaDefinitionRequest(name=name))).definition
    payload = {"@type": f"type.googleapis.com/{definition.input_type}", **fields}
    request = {"saga_id": "second", "definition_name": name, "input": payload}
    await sagas.StartSaga(json_format.ParseDict(request, StartSagaRequest(), descriptor_pool=pool_of(definition)))


async def assert_same_locks(client):
    first = await client.get("first")
    assert {lock.holder_saga_id for lock in first.locks} == {"first"}
    assert (await client.get("second")).locks == first.locks


@pytest.mark.parametrize("start", [start_by_cli, start_like_grpcurl])
@pytest.mark.parametrize(
    ("saga", "value", "fields"),
    [
        (visit, Visit(GUEST, DAY), {"guest": str(GUEST).upper(), "day": "2027-01-02"}),
        (visit, Visit(GUEST, DAY, room=0), {"guest": GUEST.hex, "day": "20270102", "room": 0}),
        (locking(Computed, "site"), Computed(), {}),
        (locking(Member, "email"), Member(email="ada@example.com"), {"email": "Ada@Example.com"}),
    ],
    ids=["upper case and defaults", "other spellings and zero", "default factory", "validator"],
)
async def test_a_json_start_takes_the_locks_of_an_sdk_start(client, sagas, start, saga, value, fields):
    await client.start(saga, value, saga_id="first")
    await start(client, sagas, saga.name, fields)
    await assert_same_locks(client)


@pytest.mark.parametrize("saga", [visit, "visit"], ids=["declared", "by name"])
async def test_an_outbox_start_takes_the_locks_of_an_sdk_start(client, tmp_path, saga):
    await client.start(visit, Visit(GUEST, DAY), saga_id="first")
    engine = create_engine(f"sqlite:///{tmp_path}/app.db")
    outbox.TABLES.create_all(engine)
    sessions = sessionmaker(engine)
    with sessions.begin() as session:
        outbox.start_saga(saga, Visit(GUEST, DAY), saga_id="second", session=session)
    async with outbox.Relay(sessions, client=client):
        while len([found async for found in client.list()]) < 2:
            await pause()
    engine.dispose()
    await assert_same_locks(client)


def test_the_outbox_refuses_an_empty_lock_value_before_the_commit(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/app.db")
    outbox.TABLES.create_all(engine)
    with sessionmaker(engine).begin() as session:
        outbox.start_saga(visit, Visit(GUEST, DAY, room=0), session=session)
        with pytest.raises(amends.InvalidRequestError, match=r"locks input\.floor, so it must not be unset or empty"):
            outbox.start_saga(visit, Visit(GUEST, DAY, floor=""), session=session)
    engine.dispose()


async def test_a_child_with_a_bound_input_takes_the_locks_of_an_sdk_start(client):
    member = locking(Member, "email")
    parent = Saga("parent", input=Computed)
    parent.pivot("join", member.bind(Member)(email=parent.input.site))
    await client.start(member, Member(email="ada@example.com"), saga_id="first")
    await client.start(parent, Computed("Ada@Example.com"), saga_id="parent")
    while not (children := [child async for child in client.list(parent="parent")]):
        await pause()
    assert children[0].locks == (await client.get("first")).locks


async def test_the_filter_takes_each_value_of_an_input(client):
    await client.start(visit, Visit(GUEST, DAY), saga_id="first")
    for lock in vars(Visit(GUEST, DAY)).items():
        assert [saga.saga_id async for saga in client.list(lock=lock)] == ["first"], lock


OWNER = Lock(name="owner", input="owner")


@pytest.mark.parametrize(
    ("locks", "lock_timeout", "error"),
    [
        *(([Lock(name=name)], None, r"locks\[0\]\.name.*invalid lock name") for name in ("", "A", "a:b", "a" * 65)),
        ([Lock(name="card", input="card")], None, r"locks\[0\]\.input.*is redacted"),
        ([OWNER, Lock(name="owner", input="onwer")], None, r"locks\[1\]\.input.*onwer"),
        ([OWNER], Duration(seconds=-1), "lock_timeout"),
        ([OWNER], Duration(seconds=401 * 86_400), "lock_timeout"),
        ([], Duration(seconds=1), "lock_timeout.*has no locks"),
        ([Lock(name=f"lock-{number}") for number in range(101)], None, "at most 100 locks"),
    ],
)
async def test_registration_refuses(sagas, locks, lock_timeout, error):
    request = RegisterSagaDefinitionRequest(definition=store.definition())
    request.definition.locks.extend(locks)
    if lock_timeout is not None:
        request.definition.lock_timeout.CopyFrom(lock_timeout)
    with pytest.raises(grpc.aio.AioRpcError, match=error) as raised:
        await sagas.RegisterSagaDefinition(request)
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT

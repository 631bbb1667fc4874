"""Grants, the audit log, stream lifetimes and overload limits."""

import asyncio
import time
from contextlib import aclosing
from datetime import timedelta

import grpc
import pytest
from google.rpc.error_details_pb2 import RetryInfo
from google.rpc.status_pb2 import Status
from typer.testing import CliRunner

from amends import Committed, PermissionDeniedError, Saga, UnauthenticatedError, method
from amends.cli.app import app
from amends.internal.v1alpha1.start_service_pb2 import OpenStartsRequest
from amends.internal.v1alpha1.start_service_pb2_grpc import StartServiceStub
from amends.v1 import saga_service_pb2 as pb
from amends.v1.operator_service_pb2 import GetCallerRequest, ListAuditEntriesRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.registry_service_pb2 import (
    DeregisterParticipantRequest,
    ListIncompatibilitiesRequest,
    RegisterParticipantRequest,
)
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.support.security import INPUT, SERVICE, as_environment, store
from tests.support.waiting import eventually
from vault.v1.vault_pb2 import ImportRequest, ImportResponse, StoreRequest
from vault.v1.vault_pb2_grpc import VaultServiceServicer

pytestmark = pytest.mark.security

WIPE = "vault.v1.AdminService/Wipe"


async def assert_denied(call, text):
    with pytest.raises(grpc.RpcError, match=text) as refused:
        await call
    assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED


async def batched_starts(channel, names):
    """Send one frame of starts and return their statuses in order."""
    stream = StartServiceStub(channel).OpenStarts()
    frame = OpenStartsRequest()
    ends = {}
    for number, name in enumerate(names):
        request = pb.StartSagaRequest(definition_name=name)
        request.input.Pack(INPUT)
        frame.starts.add(start_id=number, request=request.SerializeToString(), timeout_ms=30_000)
    await stream.write(frame)
    await stream.done_writing()
    async for response in stream:
        ends |= {end.start_id: Status.FromString(end.status) for end in response.ends}
    return [ends[number] for number in range(len(names))]


async def test_initiator_cannot_reach_another_service(secured):
    saga = Saga("store-import", input=StoreRequest)
    saga.step("load", method(VaultServiceServicer.Import, ImportRequest, ImportResponse)(owner="x"))
    annotated, explicit = (pb.RegisterSagaDefinitionRequest(definition=saga.definition()) for _ in range(2))
    annotated.definition.steps[0].ClearField("compensation")
    explicit.definition.steps[0].action.method = WIPE

    async with secured.channel("shop") as channel:
        sagas = SagaServiceStub(channel)
        files = annotated.definition.descriptors
        await assert_denied(sagas.RegisterSagaDefinition(annotated), "AdminService")
        await assert_denied(sagas.RegisterSagaDefinition(explicit), "AdminService")

        opened = await sagas.OpenSaga(pb.OpenSagaRequest(saga_id="c1", name="store", idle_timeout={"seconds": 60}))
        own = {"saga_id": "c1", "driver": opened.driver, "descriptors": files}
        for name, request in {WIPE: "WipeRequest", f"{SERVICE}/Import": "ImportRequest"}.items():
            step = pb.ExecuteStepRequest(**own, step="a", method=name, request={"type_url": f"/vault.v1.{request}"})
            await assert_denied(sagas.ExecuteStep(step, timeout=10), "AdminService")
        await assert_denied(sagas.AnnounceStep(pb.AnnounceStepRequest(**own, compensation={"method": WIPE})), "Admin")
        await assert_denied(sagas.CommitSaga(pb.CommitSagaRequest(**own, steps=explicit.definition.steps)), "Admin")
        assert not (await sagas.GetSaga(pb.GetSagaRequest(saga_id="c1"))).saga.intents

    async with secured.channel("other-initiator") as channel:
        takeover = pb.OpenSagaRequest(saga_id="c1", name="other", resume=True, idle_timeout={"seconds": 60})
        await assert_denied(SagaServiceStub(channel).OpenSaga(takeover), "client:store")


async def test_each_batched_start_is_authorized(secured):
    async with secured.client("shop") as client, secured.channel("shop") as channel:
        await client.start(store, INPUT)
        assert [status.code for status in await batched_starts(channel, ["store", "other"])] == [0, 7]
        assert len([saga async for saga in client.list(definition="store")]) == 2
        with pytest.raises(PermissionDeniedError, match="viewer role"):
            await anext(client.list())


async def test_participant_registers_only_what_it_is_granted(site):
    async with site.coordinator(participant_allow_list="localhost"), site.channel("vault") as channel:
        registry = RegistryServiceStub(channel)
        for text, changes in {
            "`participants` grant": {"name": "payments"},
            "`serves` grant": {"services": [SERVICE, "vault.v1.AdminService"]},
            "operator role": {"connection": {"target": site.address}},
            "ALLOW_LIST": {"instance": {"instance_id": "i1", "address": site.address}},
        }.items():
            request = RegisterParticipantRequest(**{"name": "vault", "services": [SERVICE]} | changes)
            await assert_denied(registry.RegisterParticipant(request), text)
        await assert_denied(registry.DeregisterParticipant(DeregisterParticipantRequest(name="vault")), "operator role")


async def test_participant_checks_only_its_own_code(secured):
    code = {"services": [SERVICE], "descriptors": store.definition().descriptors}
    async with secured.channel("vault") as channel:
        check = RegistryServiceStub(channel).ListIncompatibilities
        assert not (await check(ListIncompatibilitiesRequest(name="vault", **code))).incompatibilities
        await assert_denied(check(ListIncompatibilitiesRequest(name="payments", **code)), "`participants` grant")
        await assert_denied(check(ListIncompatibilitiesRequest(**code)), "--participant")


async def test_check_compares_only_the_sagas_that_the_caller_may_see(secured):
    code = {"name": "vault", "services": [SERVICE], "descriptors": store.definition().descriptors}
    sagas = {"store-later": {"signal_steps": ["consent"]}}
    later = Saga("store-later", input=StoreRequest)
    later.wait_for("approval", StoreRequest, timeout=timedelta(minutes=10))

    async with secured.client("shop") as client:
        await client.start(later, INPUT)
    for token, steps in {"viewer": ["approval"], "vault": []}.items():
        async with secured.channel(token) as channel:
            check = RegistryServiceStub(channel).ListIncompatibilities
            response = await check(ListIncompatibilitiesRequest(sagas=sagas, **code))
            assert [each.step for each in response.incompatibilities] == steps

    async with secured.channel("viewer") as channel:
        request = ListIncompatibilitiesRequest(sagas={"store-later": {"output_type": "no.Such"}}, **code)
        with pytest.raises(grpc.RpcError, match="output_descriptors"):
            await RegistryServiceStub(channel).ListIncompatibilities(request)


async def test_audit_log_names_the_principal(secured):
    """A token takes precedence over the certificate, and a claimed actor over neither."""
    for name, token in {"shop": "shop", "jwt:user-1": secured.issuer.sign(), "on-call": None}.items():
        async with secured.client("shop") as client, secured.channel(token, certificate="on-call") as channel:
            saga_id = (await client.start(store, INPUT)).saga_id
            await SagaServiceStub(channel).AbortSaga(pb.AbortSagaRequest(saga_id=saga_id, claimed_actor="operator"))
            assert (await OperatorServiceStub(channel).GetCaller(GetCallerRequest())).name == name
        async with secured.channel("viewer") as channel:
            log = await OperatorServiceStub(channel).ListAuditEntries(ListAuditEntriesRequest(saga_id=saga_id))
        assert [entry.actor for entry in log.audit_entries] == [name]


async def test_every_kind_of_stream_ends_when_its_token_expires(secured, monkeypatch):
    async with secured.client("shop") as client, secured.channel(secured.issuer.sign()) as channel:
        await client.start(store, INPUT, saga_id="s1")
        reflection = channel.stream_stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")()
        await reflection.write(b"")
        watch = SagaServiceStub(channel).WatchSaga(pb.WatchSagaRequest(saga_id="s1"))
        streams = [reflection, watch, StartServiceStub(channel).OpenStarts()]
        for stream in streams:
            await stream.read()
        later = type("Later", (), {"time": staticmethod(lambda: time.time() + 601)})
        monkeypatch.setattr("amends_coordinator.auth.jwts.time", later)
        for stream in streams:
            with pytest.raises(grpc.RpcError, match="has expired"):
                await asyncio.wait_for(drain(stream), 30)


async def drain(stream):
    while await stream.read() is not grpc.aio.EOF:
        pass


async def test_watch_continues_with_a_rotated_token_and_ends_on_revocation(secured):
    sent = []
    names = ["shop"]

    def token():
        sent.append(names[-1])
        return secured.tokens[names[-1]]

    async with secured.client(token) as client, aclosing((await client.start(store, INPUT)).watch()) as watch:

        async def follow():
            return [saga async for saga in watch]

        await anext(watch)
        following = asyncio.create_task(follow())
        names.append("viewer")
        secured.auth_file.write_text(secured.auth_file.read_text().replace('"shop"', '"shop"\nexpires = 2020-01-01'))
        await eventually(lambda: "viewer" in sent, what="the watch reconnects")
        secured.auth_file.write_text("")
        with pytest.raises(UnauthenticatedError, match="revoked"):
            await following


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["max_requests_per_s", "max_pending_starts"])
async def test_excess_starts_get_retry_info_and_the_sdk_retries(site, setting):
    async with site.coordinator(**{setting: 20}), site.participant(), site.client("shop") as client:
        await client.run(store, INPUT)
        async with site.channel("operator") as channel:
            refused = [status for status in await batched_starts(channel, ["store"] * 32) if status.code]
        assert 0 < len(refused) <= 13
        assert refused[0].code == grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]
        assert setting.upper() in refused[0].message
        assert refused[0].details[-1].Unpack(retry := RetryInfo())
        assert 0 < retry.retry_delay.ToMilliseconds() < 1_000
        results = await asyncio.gather(*(client.run(store, INPUT) for _ in range(26)))
        assert all(isinstance(result, Committed) for result in results)


async def test_stream_limit_is_per_principal(site):
    async with site.coordinator(max_streams=1), site.channel("shop") as shop, site.channel("operator") as operator:
        first = StartServiceStub(shop).OpenStarts()
        await first.read()
        with pytest.raises(grpc.RpcError, match="AMENDS_MAX_STREAMS=1"):
            await StartServiceStub(shop).OpenStarts().read()
        assert await batched_starts(operator, []) == []
        await first.done_writing()
        await drain(first)
        assert await batched_starts(shop, []) == []


@pytest.mark.slow
async def test_cli_creates_a_token_that_works_without_a_restart(secured):
    environment = as_environment(secured.files() | {"coordinator": secured.address, "auth_file": secured.auth_file})

    async def amends(*arguments):
        return await asyncio.to_thread(CliRunner().invoke, app, arguments, env=environment)

    assert "Set AMENDS_TOKEN" in (await amends("whoami")).stderr
    assert "needs `definitions`" in (await amends("token", "create", "ci", "--role", "initiator")).stderr

    create = ["token", "create", "cron", "--role", "viewer"]
    assert "is empty" in (await amends(*create, "--saga-ids", "")).stderr
    assert "never expires" in (await amends(*create, "--expires-in", "")).stderr

    file = secured.folder / "token"
    file.write_text((await amends("token", "create", "ci", "--role", "viewer", "--expires-in", "1d")).stdout)
    assert (await amends("--token-file", str(file), "whoami")).stdout == "ci: viewer\n"
    assert "to reveal" in (await amends("--token-file", str(file), "--reveal", "saga", "list")).stderr

"""Calls every served method with credentials that must be refused."""

import importlib
import pkgutil

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

import amends.internal
import amends.v1
from amends.v1.saga_service_pb2 import GetSagaRequest
from amends_coordinator.auth.policy import POLICIES
from amends_coordinator.grpc_api.reflection.servicer import SERVICES as REFLECTION
from tests.support.security import INPUT, SERVICE, Issuer, store

pytestmark = pytest.mark.security

FOR_ANY_ROLE = ("GetRelease", "GetCaller", "ServerReflectionInfo")
READS = ("Get", "List", "Wait", "Watch", "Count")


def requests():
    """Map each method in the protos to a request for the test's own saga, definition and participant."""
    found = {f"{service}/ServerReflectionInfo": b"" for service in REFLECTION}
    for package in (amends.v1, amends.internal):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module.name.endswith("_pb2"):
                for service in importlib.import_module(module.name).DESCRIPTOR.services_by_name.values():
                    found |= {f"{service.full_name}/{each.name}": request_for(each) for each in service.methods}
    return found


def request_for(method):
    values = {"saga_id": "s1", "definition_name": "store", "name": "vault", "reason": "test", "instance_id": "i1"}
    fields = method.input_type.fields
    given = {each.name: values[each.name] for each in fields if each.name in values and each.type == each.TYPE_STRING}
    given |= {
        "StartSaga": {"saga_id": "s2", "input": {"type_url": f"/{INPUT.DESCRIPTOR.full_name}"}},
        "OpenSaga": {"saga_id": "s2", "idle_timeout": {"seconds": 60}},
        "RegisterSagaDefinition": {"definition": store.definition(), "make_default": True},
        "RegisterParticipant": {"services": [SERVICE]},
    }.get(method.name, {})
    return GetMessageClass(method.input_type)(**given).SerializeToString()


async def code_of(channel, method, request):
    """A server-streaming call has the wire format of every method type."""
    call = channel.unary_stream(f"/{method}")(request, timeout=30)
    try:
        await call.read()
    except grpc.aio.AioRpcError as error:
        return error.code().name
    call.cancel()
    return "OK"


async def snapshot(site):
    async with site.channel("operator") as channel:
        methods = [name for name in POLICIES if "/List" in name and not name.endswith(("Nodes", "Incompatibilities"))]
        lists = {name: await channel.unary_unary(f"/{name}")(b"") for name in methods}
        get = channel.unary_unary("/amends.v1.SagaService/GetSaga", GetSagaRequest.SerializeToString)
        return lists, await get(GetSagaRequest(saga_id="s1"))


@pytest.mark.slow
async def test_every_method_refuses_missing_bad_expired_and_weak_credentials(secured):
    async with secured.participant(), secured.client("shop") as client:
        await client.run(store, INPUT, saga_id="s1")
    before = await snapshot(secured)
    sign = secured.issuer.sign

    async with secured.channel() as channel:
        served = {
            name: data for name, data in requests().items() if await code_of(channel, name, data) != "UNIMPLEMENTED"
        }

    assert set(served) == set(POLICIES), "every served method needs a row in auth/policy.py"
    cases = [
        *((token, "UNAUTHENTICATED", ()) for token in (None, "amends_wrong", "expired", sign(exp=1), Issuer().sign())),
        (sign(groups=[]), "PERMISSION_DENIED", ()),
        ("viewer", "PERMISSION_DENIED", (*FOR_ANY_ROLE, *READS)),
        ("other-initiator", "PERMISSION_DENIED", (*FOR_ANY_ROLE, "OpenStarts")),
        ("other-participant", "PERMISSION_DENIED", FOR_ANY_ROLE),
    ]
    for token, expected, allowed in cases:
        async with secured.channel(token) as channel:
            codes = {name: await code_of(channel, name, data) for name, data in served.items()}
        refused = {name for name, code in codes.items() if code == expected}
        assert refused == {name for name in served if not name.partition("/")[2].startswith(allowed)}, token

    assert await snapshot(secured) == before


async def test_method_without_a_policy_is_denied_to_operators(secured, monkeypatch):
    method = "amends.v1.SagaService/ListSagas"
    async with secured.channel("operator") as channel:
        assert await code_of(channel, method, b"") == "OK"
        monkeypatch.delitem(POLICIES, method)
        assert await code_of(channel, method, b"") == "PERMISSION_DENIED"

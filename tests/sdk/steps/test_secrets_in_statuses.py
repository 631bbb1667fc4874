"""The message of a servicer's own status shows no sensitive field of a step's request."""

import grpc
import pytest

from amends import ParticipantServer
from tests.support.barrier.participant import NO_COORDINATOR, Step
from vault.v1.vault_pb2 import StoreRequest, StoreResponse
from vault.v1.vault_pb2_grpc import VaultServiceServicer, VaultServiceStub

pytestmark = pytest.mark.security

DECLINED = grpc.StatusCode.FAILED_PRECONDITION


class Vault(VaultServiceServicer):
    async def Forget(self, request, context): ...

    async def Import(self, request, context): ...


class AsyncAbort(Vault):
    async def Store(self, request, context):
        await context.abort(DECLINED, f"{request.owner} may not use {request.card}")


class SyncAbort(Vault):
    def Store(self, request, context):
        context.abort(DECLINED, f"{request.owner} may not use {request.card}")


class SetDetails(Vault):
    async def Store(self, request, context):
        context.set_code(DECLINED)
        context.set_details(f"{request.owner} may not use {request.card}")
        return StoreResponse()


@pytest.mark.parametrize("servicer", [AsyncAbort, SyncAbort, SetDetails])
async def test_status_message_is_masked(servicer):
    server = ParticipantServer("vault", coordinator=NO_COORDINATOR, stop_grace_s=0)
    server.add(servicer())
    request = StoreRequest(owner="ann", card="4000000000000002")

    async with server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await VaultServiceStub(channel).Store(request, metadata=Step(saga_id="s").metadata("action"))

    assert raised.value.code() is DECLINED
    assert raised.value.details() == "ann may not use [REDACTED]"

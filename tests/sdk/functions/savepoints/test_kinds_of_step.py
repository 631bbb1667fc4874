"""A savepoint takes what it needs to know of a step from its proto annotation or its decorator."""

from contextlib import suppress

import pytest

from amends import Rejected, RunningSaga, StepFailed, method
from amends.testing import Rehearsal
from tests.support.virtual_time import on_virtual_time
from vault.v1.vault_pb2 import ForgetResponse, StoreRequest, StoreResponse
from vault.v1.vault_pb2_grpc import VaultServiceServicer

pytestmark = pytest.mark.virtual_time

Store = method(VaultServiceServicer.Store, StoreRequest, StoreResponse)


class Vault(VaultServiceServicer):
    def __init__(self):
        self.log = []

    async def Store(self, request, context):
        if request.owner == "declined":
            raise Rejected("no")
        self.log.append(request.owner)
        return StoreResponse()

    async def Forget(self, request, context):
        self.log.append(f"undo {request.owner}")
        return ForgetResponse()

    async def Import(self, request, context):
        raise NotImplementedError


@on_virtual_time
async def test_protobuf_step_is_undone_by_its_annotated_compensation(shop, side):
    @shop.saga()
    async def flow(saga: RunningSaga) -> None:
        if side == "after":
            await saga.pivot(shop.do("begin"))
        for owners in (["a", "b"], ["c", "d", "declined"]):
            with suppress(StepFailed):
                async with saga.savepoint():
                    for owner in owners:
                        await saga.call(Store(owner=owner))

    vault = Vault()
    async with Rehearsal({"shop": [shop.service], "vault": [vault]}) as rehearsal:
        handle = await rehearsal.client.start(flow())
        await handle.result()
    assert vault.log == ["a", "b", "c", "d", "undo d", "undo c"]


@pytest.mark.parametrize("declared", [{"read_only": True}, {"compensation": False}], ids=str)
@on_virtual_time
async def test_step_that_declares_nothing_to_undo_stays(stage, declared):
    @stage.service.step(**declared, rejects=LookupError)
    async def notify(address: str) -> None:
        if not address:
            raise LookupError
        stage.log.append(address)

    async def body(saga):
        with suppress(StepFailed):
            async with saga.savepoint():
                await saga.call(notify("mail"))
                await saga.call(stage.hold("seat"))
                await saga.call(notify(""))

    assert await stage.play(body) == "Committed: mail, seat, undo seat"

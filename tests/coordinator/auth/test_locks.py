"""All definitions share the names of locks, so a name needs the `definitions` grant."""

import pytest

from amends import PermissionDeniedError, Saga
from tests.support.security import INPUT, Store
from vault.v1.vault_pb2 import StoreRequest

pytestmark = [pytest.mark.security, pytest.mark.slow]


def locking(lock_name):
    saga = Saga("store-locked", input=StoreRequest)
    saga.lock(lock_name, saga.input.owner)
    saga.pivot("store", Store(owner=saga.input.owner))
    return saga


async def test_a_team_locks_only_names_in_its_grant(secured):
    parent = Saga("store-parent", input=StoreRequest)
    parent.pivot("child", locking("other")(parent.input))
    async with secured.client("shop") as shop:
        for saga in (locking("other"), parent):
            with pytest.raises(PermissionDeniedError, match=r"takes the lock .other., but the `definitions` grant"):
                await shop.start(saga, INPUT)
        await shop.start(locking("store-owner"), INPUT, saga_id="mine")
        assert (await shop.get("mine")).locks[0].holder_saga_id == "mine"


async def test_the_lock_filter_shows_a_team_only_its_own_definitions(secured):
    lock = ("store-owner", INPUT.owner)
    async with secured.client("shop") as shop, secured.client("other-initiator") as other:
        await shop.start(locking("store-owner"), INPUT, saga_id="mine")
        assert [saga.saga_id async for saga in shop.list(lock=lock, definition="store-locked")] == ["mine"]
        assert [saga async for saga in other.list(lock=lock, definition="other")] == []
        for definition in ("", "store-locked"):
            with pytest.raises(PermissionDeniedError):
                await anext(other.list(lock=lock, definition=definition))

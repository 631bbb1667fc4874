"""Rollbacks at an API that knows a resource only by its name."""

import asyncio
from contextlib import suppress

import pytest
from grpc import StatusCode

from amends import Codes, Committed, Compensated, DefinitionError, OnUnknown, Rejected, RunningSaga, Saga, StepFailed
from amends.v1.saga_pb2 import DIRECTION_ACTION
from tests.sdk.functions.shop import Item
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.virtual_time

STALE = Rejected("no such seat", code=StatusCode.NOT_FOUND)


@pytest.mark.parametrize(
    "errors",
    [[STALE], [ConnectionError(), STALE], [ConnectionError(), STALE, STALE], [STALE, STALE, ConnectionError(), STALE]],
    ids=["stale", "error, stale", "error, stale twice", "stale before and after an error"],
)
@on_virtual_time
@pytest.mark.invariant("S4")
async def test_seat_is_freed_although_a_replica_lags(shop, errors):
    remaining = list(errors)

    @shop.service.step
    async def hold(item: Item) -> None:
        shop.log.append("hold")

    @hold.compensate
    async def release() -> None:
        if remaining:
            raise remaining.pop(0)
        shop.log.append("release")

    @shop.saga()
    async def book(saga: RunningSaga, item: Item) -> None:
        await saga.call(hold(item))
        await saga.pivot("pay", shop.do("pay", is_refused=True))

    end = await shop.run(book)

    assert isinstance(end, Compensated)
    assert not end.unproven
    assert shop.log == ["hold", "release"]


@pytest.mark.parametrize(("options", "falls_back"), [({}, False), ({"on_unknown": OnUnknown.COMPENSATE}, True)])
@on_virtual_time
async def test_parent_must_accept_the_doubt_of_a_child_that_met_already_exists(shop, options, falls_back):
    """S3: the upgrade guide names this option."""

    @shop.service.step
    async def create(item: Item) -> Item:
        if "create" in shop.log:
            raise Rejected("it exists", code=StatusCode.ALREADY_EXISTS)
        shop.log.append("create")
        raise ConnectionResetError

    @create.lookup
    async def get(item: Item) -> Item | None:
        shop.log.append("get")
        return item

    @create.compensate
    async def delete() -> None:
        shop.log.append("delete")

    @shop.saga()
    async def provision(saga: RunningSaga, item: Item) -> None:
        codes = Codes(already_done=[StatusCode.ALREADY_EXISTS])
        await saga.call(create(item), codes=codes, on_unknown=OnUnknown.COMPENSATE)
        raise Rejected("no quota")

    @shop.saga()
    async def sign_up(saga: RunningSaga, item: Item) -> None:
        with suppress(StepFailed):
            await saga.try_call(provision(item), compensation=shop.do("close"), **options)
        await saga.call("fallback", shop.do("fallback"))

    async with shop.started(sign_up) as handle:
        await asyncio.sleep(30)
        parent = await handle.get()

    assert shop.log[:3] == ["create", "get", "delete"]
    assert ("fallback" in shop.log) == falls_back
    assert parent.attention_required != falls_back


@pytest.mark.parametrize(
    ("conflict", "options"),
    [
        (Rejected("it exists", code=StatusCode.ALREADY_EXISTS), {}),
        (Rejected("it exists", reason="NAME_TAKEN"), {}),
        (Rejected("it exists"), {"codes": Codes(removed_rejected=[StatusCode.FAILED_PRECONDITION])}),
        (None, {}),
    ],
    ids=["ALREADY_EXISTS", "own reason", "code that is no rejection", "no conflict"],
)
@pytest.mark.parametrize("on_unknown", [None, OnUnknown.COMPENSATE])
@on_virtual_time
async def test_delete_after_a_conflict_needs_consent(shop, conflict, options, on_unknown):
    """S4: the first request is lost, and every retry finds the name taken."""

    @shop.service.step
    async def create(item: Item) -> None:
        shop.log.append("create")
        if conflict is None or shop.log.count("create") == 1:
            raise ConnectionResetError
        raise conflict

    @create.compensate
    async def delete() -> None:
        shop.log.append("delete")

    @shop.saga()
    async def provision(saga: RunningSaga, item: Item) -> None:
        await saga.call("earlier", shop.do("earlier"), compensation=shop.do("undo earlier"))
        await saga.call(create(item), on_unknown=on_unknown, **options)

    async with shop.started(provision) as handle:
        end = await handle.wait()
        assumptions = (await handle.get()).assumptions

    if conflict is not None and on_unknown is None:
        (letter,) = end.dead_letters
        assert (letter.step, letter.direction, letter.reason) == ("create", "COMPENSATION", "OUTCOME_UNKNOWN")
        assert "another owner's resource" in letter.last_error
        assert shop.log[-2:] == ["create", "undo earlier"]
    else:
        (assumption,) = assumptions
        assert ("another owner's resource may be gone" in assumption.description) == (conflict is not None)
        assert shop.log[-2:] == ["delete", "undo earlier"]


@on_virtual_time
async def test_create_with_an_empty_response_is_found_by_a_lookup_of_another_type(shop):
    """S3: the reply is lost, and the retry finds the name taken."""

    @shop.service.step
    async def create(item: Item) -> None:
        if "create" in shop.log:
            raise Rejected("it exists", code=StatusCode.ALREADY_EXISTS)
        shop.log.append("create")
        raise ConnectionResetError

    @shop.service.step(read_only=True)
    async def get(item: Item) -> Item:
        shop.log.append("get")
        return item

    @shop.saga()
    async def provision(saga: RunningSaga, item: Item) -> None:
        await saga.pivot(create(item), lookup=get(item), codes=Codes(already_done=[StatusCode.ALREADY_EXISTS]))

    async with shop.started(provision) as handle:
        end = await handle.wait()
        intents = (await handle.get()).intents

    (action,) = (intent for intent in intents if intent.step == "create" and intent.direction == DIRECTION_ACTION)
    assert isinstance(end, Committed)
    assert shop.log == ["create", "get"]
    assert action.response.value == b""


def test_plain_value_is_no_lookup_for_an_empty_response(shop):
    """Even False would say that the action has run."""

    @shop.service.step
    def create(item: Item) -> None: ...

    @shop.service.step(read_only=True)
    def exists(item: Item) -> bool: ...

    saga = Saga("provision", input=Item)
    with pytest.raises(DefinitionError, match="returns a plain value"):
        saga.pivot("create", create(saga.input), lookup=exists(saga.input))

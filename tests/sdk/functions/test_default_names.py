"""A call without a name is named after what it calls, in the same way in every replay."""

import asyncio

import pytest

from amends import Rejected, RunningSaga, Service, method
from amends._definition.declared.step_names import default_name
from amends._functions.offline_replay import replay
from amends.testing import Rehearsal
from amends.v1.saga_service_pb2 import GetSagaHistoryRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from tests.sdk.functions.shop import HOUR, MINUTE, Item
from tests.support.virtual_time import on_virtual_time
from typed.v1 import typed_pb2
from typed.v1.typed_pb2_grpc import TravelServiceServicer

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(
    ("function", "name"),
    [("send_2fa", "send_2fa"), ("_book_a_room", "book_a_room"), ("sendSMS", "send_sms"), ("a" * 70, "a" * 64)],
)
def test_python_step_is_named_after_its_function(shop, function, name):
    def step() -> None: ...

    step.__name__ = function
    assert default_name(shop.service.step(step).method) == name


def test_grpc_method_is_named_in_snake_case():
    find = method(TravelServiceServicer.FindBooking, typed_pb2.FindBookingRequest, typed_pb2.BookResponse)
    assert default_name(find) == "find_booking"


@on_virtual_time
async def test_parallel_repeats_a_child_and_rollback_steps_get_distinct_names(shop):
    @shop.saga(name="gift-wrap")
    async def wrap(saga: RunningSaga) -> None: ...

    @shop.saga()
    async def flow(saga: RunningSaga, item: Item) -> None:
        async def twice(name, takes_s):
            await saga.call(shop.do(name, takes_s))
            await saga.call(shop.do(f"{name} again"))

        await asyncio.gather(twice("slow", 2), twice("quick", 1))
        await saga.call(wrap(), compensation=shop.do("unwrap"))
        await saga.on_compensated(shop.do("sorry"))
        await saga.sleep("replay", MINUTE)
        raise Rejected("no", reason="AFTER_REPLAY")

    flow.on_compensated(shop.do("tell"))
    flow.on_compensated(shop.do("tell more"))

    async with shop.started(flow) as handle:
        assert (await shop.end(handle)).reason == "AFTER_REPLAY"
        names = {intent.step for intent in (await handle.get()).intents}
    assert names >= {"do", "do_2", "do_3", "do_4", "do_5", "gift_wrap", "do_on_compensated", "do_on_compensated_2"}


def release(function, *name, aliases=()):
    """Return a version of a saga whose step has this function name, and the given step name, if any."""
    service = Service("names.Shop", barrier=False)

    async def action(cents: int) -> None: ...

    action.__name__ = function
    step = service.step(action, aliases=aliases)
    step.compensate(action)

    @service.saga(timeout=HOUR)
    async def order(saga: RunningSaga) -> None:
        await saga.call(*name, step(1))
        await saga.call(*name, step(2))
        await saga.compensate(name[0] if name else function, every=True)
        await saga.sleep("pause", MINUTE)

    return service, order


@pytest.mark.parametrize(
    ("old_name", "function", "aliases", "reason"),
    [
        (["charge"], "charge", [], None),
        (["payment"], "charge", [], "HISTORY_MISMATCH"),
        ([], "pay", ["charge"], None),
        ([], "pay", [], "HISTORY_MISMATCH"),
    ],
)
@on_virtual_time
async def test_replay_accepts_a_deleted_default_name_and_a_rename_with_an_alias(old_name, function, aliases, reason):
    async def is_same(_recorded, _asked):
        return True

    service, old = release("charge", *old_name)
    async with Rehearsal({"shop": [service]}) as rehearsal:
        await rehearsal.client.start(old(), saga_id="s")
        await asyncio.sleep(30)
        history = await SagaServiceStub(rehearsal.channel).GetSagaHistory(GetSagaHistoryRequest(saga_id="s"))

    _, new = release(function, aliases=aliases)
    failure = await replay(new, "s", history, is_same)
    assert (failure and failure.reason) == reason

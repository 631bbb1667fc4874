"""Outcomes stay true on a server that has its own interceptors and other callers (S4)."""

import grpc
import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from amends import Committed, Compensated, CompensationFailed, Saga, barrier, method
from tests.support.participant.serving import as_step
from tests.support.scenarios.shared import on_module_loop
from tests.system.sagas.participants.existing_servers import (
    DECLINED,
    GUIDE,
    Seats,
    SoldOutError,
    aio_server,
    lose_first_reply,
    map_errors,
    map_errors_async,
    participant_server,
    request_id,
    rich_status,
    sync_server,
)
from timeline.v1 import timeline_pb2 as pb
from timeline.v1.timeline_pb2_grpc import BarrierServiceServicer, BarrierServiceStub

pytestmark = on_module_loop
on_each_server = pytest.mark.parametrize("serve", [sync_server, aio_server, participant_server])

Do = method(BarrierServiceServicer.Do, pb.DoRequest, pb.DoResponse)
Undo = method(BarrierServiceServicer.Undo, pb.UndoRequest, pb.UndoResponse)


@pytest.fixture
def seats(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/seats.db")
    barrier.TABLES.create_all(engine)
    yield Seats(sessionmaker(engine))
    engine.dispose()


async def hold(operator, name, **options):
    saga = Saga("holding", input=pb.DoRequest)
    saga.step("hold", Do(name=saga.input.name), compensation=Undo(), **options)
    return await operator.coordinator.client.run(saga, pb.DoRequest(name=name))


@on_each_server
async def test_lost_response_is_recovered_although_an_interceptor_sets_trailers(on_sqlite, serve, seats):
    async with on_sqlite() as operator, serve(seats, operator.coordinator.address, [request_id, lose_first_reply]):
        end = await hold(operator, "A7", at_most_once=True)
        skipped = await hold(operator, "skips the barrier", at_most_once=True)

    assert isinstance(end, Compensated)
    assert not end.unproven
    assert seats.released == ["hold-1"]
    assert isinstance(skipped, CompensationFailed)


@on_each_server
async def test_abort_saga_rolls_back_although_an_interceptor_sets_trailers(on_sqlite, serve, seats):
    async with on_sqlite() as operator, serve(seats, operator.coordinator.address, [request_id]):
        # The second saga uses a call stream if the server has one.
        ends = [await hold(operator, "abort") for _ in range(2)]

    assert [type(end) for end in ends] == [Compensated, Compensated]
    assert seats.released == ["hold-1", "hold-1"]


@on_each_server
async def test_retry_stays_forbidden_although_an_interceptor_sets_trailers(on_sqlite, serve, seats):
    async with on_sqlite() as operator, serve(seats, operator.coordinator.address, [request_id]):
        end = await hold(operator, "never retry")

    assert seats.runs == 1
    assert "amends-retry" not in end.failure.message


@on_each_server
async def test_caller_that_asks_for_no_wrapper_gets_the_bare_response_with_both_trailers(on_sqlite, serve, seats):
    lacks_response = (*as_step("hold", direction="compensation"), ("amends-lacks-response", "1"))
    async with (
        on_sqlite() as operator,
        serve(seats, operator.coordinator.address, [request_id]) as address,
        grpc.aio.insecure_channel(address) as channel,
    ):
        held = await BarrierServiceStub(channel).Do(pb.DoRequest(), metadata=as_step("hold"))
        undo = channel.unary_unary(f"/{Undo.full_name}")(b"", metadata=lacks_response)

        assert await undo == held.SerializeToString()
        assert list(await undo.trailing_metadata()) == [("x-request-id", "7"), ("amends-action-response", "1")]


@on_each_server
async def test_barrier_stores_the_reason_and_metadata_of_a_rich_status(on_sqlite, serve, seats):
    async with (
        on_sqlite() as operator,
        serve(seats, operator.coordinator.address) as address,
        grpc.aio.insecure_channel(address) as channel,
    ):
        end = await hold(operator, "rich status")
        for _ in range(2):
            with pytest.raises(grpc.aio.AioRpcError) as repeated:
                await BarrierServiceStub(channel).Do(pb.DoRequest(name="rich status"), metadata=as_step("hold"))

    assert end.failure.reason == "SEAT_TAKEN"
    assert end.failure.metadata == {"row": "A"}
    assert seats.runs == 2
    assert b"SEAT_TAKEN" in repeated.value.trailing_metadata()["grpc-status-details-bin"]


@on_each_server
async def test_one_handler_serves_sagas_and_ordinary_callers(on_sqlite, serve, seats):
    async with (
        on_sqlite() as operator,
        serve(seats, operator.coordinator.address, [lose_first_reply]) as address,
        grpc.aio.insecure_channel(address) as channel,
    ):
        assert isinstance(await hold(operator, "A7"), Committed)
        assert seats.runs == 1, "the barrier answers the retry"

        response = await BarrierServiceStub(channel).Do(pb.DoRequest(name="B2"))
        assert response.effect_id == "hold-1"


@pytest.mark.parametrize(("serve", "is_async"), [(sync_server, False), (aio_server, False), (aio_server, True)])
async def test_error_mapping_after_the_step_interceptor_serves_both_callers(
    on_sqlite, serve, is_async, seats, async_seats
):
    servicer = async_seats if is_async else seats
    mapper = map_errors_async if is_async else map_errors
    saga = Saga("buying", input=pb.DoRequest)
    saga.pivot("buy", Do(name=saga.input.name))
    request = pb.DoRequest(name="sold out")

    async with (
        on_sqlite() as operator,
        serve(servicer, operator.coordinator.address, after=[mapper]) as address,
        grpc.aio.insecure_channel(address) as channel,
    ):
        end = await operator.coordinator.client.run(saga, request)
        ordinary_code = await BarrierServiceStub(channel).Do(request).code()

    assert isinstance(end, Compensated)
    assert end.failure.message == "sold out"
    assert ordinary_code is DECLINED


class AsyncSeats(Seats):
    async def Do(self, request, context):
        async with GUIDE["transaction"](self.sessions, context):
            if request.name == "sold out":
                raise SoldOutError
            await context.abort_with_status(rich_status())


@pytest.fixture
def async_seats(seats, tmp_path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/seats.db", poolclass=NullPool)
    return AsyncSeats(async_sessionmaker(engine))


@pytest.mark.parametrize("serve", [aio_server, participant_server])
async def test_async_handler_keeps_its_rich_status_for_a_retry_and_for_other_callers(on_sqlite, serve, async_seats):
    async with (
        on_sqlite() as operator,
        serve(async_seats, operator.coordinator.address) as address,
        grpc.aio.insecure_channel(address) as channel,
    ):
        for metadata in ((), as_step("hold"), as_step("hold")):
            trailers = await BarrierServiceStub(channel).Do(pb.DoRequest(), metadata=metadata).trailing_metadata()
            assert b"SEAT_TAKEN" in trailers["grpc-status-details-bin"]

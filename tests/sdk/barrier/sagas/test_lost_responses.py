"""A protobuf compensation undoes by the id in its request, although the reply with that id was lost (S4)."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import grpc
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

import amends
from amends import (
    Compensated,
    CompensationFailed,
    Rejected,
    RunningSaga,
    Saga,
    Service,
    barrier,
    current_step,
    errors,
    method,
)
from amends.testing import Rehearsal, run
from tests.sdk.barrier.sagas.bank import ONCE, Network
from timeline.v1 import timeline_pb2 as pb
from timeline.v1.timeline_pb2_grpc import BarrierServiceServicer

Do = method(BarrierServiceServicer.Do, pb.DoRequest, pb.DoResponse)
Undo = method(BarrierServiceServicer.Undo, pb.UndoRequest, pb.UndoResponse)
Find = method(BarrierServiceServicer.Find, pb.FindRequest, pb.DoResponse)

SEAT = pb.DoRequest(name="A7")
LOSSES = pytest.mark.parametrize("lost", [["action"], ["action", "lookup"]], ids=["replayed", "replay lost"])


class Holds(BarrierServiceServicer):
    """`without_id` is what `Undo` does about an empty id before it opens the barrier."""

    def __init__(self, sessions):
        self.sessions = sessions
        self.guard = barrier.transaction
        self.without_id = None
        self.crashes = False
        self.made = []
        self.undone = []

    def Do(self, request, context):
        with self.guard(self.sessions):
            # The id is too long for a trailer.
            self.made.append(current_step().step + "-" * 20_000)
            if self.crashes:
                raise RuntimeError("the provider's reply was lost")
            return pb.DoResponse(effect_id=self.made[-1])

    def Undo(self, request, context):
        effect_id = request.effect_id
        if not effect_id and self.without_id == "OK":
            return pb.UndoResponse()
        if not effect_id and self.without_id:
            raise Rejected("no such hold", code=grpc.StatusCode[self.without_id])
        with self.guard(self.sessions):
            if self.crashes and current_step().attempt == 1:
                raise RuntimeError("the provider is down")
            self.undone.append(effect_id)
            return pb.UndoResponse()

    def Find(self, request, context):
        return barrier.lookup(self.sessions, pb.DoResponse)

    def is_undone_once(self):
        return len(self.made) == 1 and self.undone == self.made


@pytest.fixture
def holds(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/holds.db")
    barrier.TABLES.create_all(engine)
    yield Holds(sessionmaker(engine))
    engine.dispose()


def holding(**options):
    saga = Saga("holding", input=pb.DoRequest)
    saga.step("hold", Do(name=saga.input.name), compensation=Undo(), **options)
    return saga


def rehearse(services, network, body):
    async def main():
        async with Rehearsal({"holds": services}, fault=network) as rehearsal:
            return await body(rehearsal)

    return run(main)


def play(holds, saga, **losses):
    return rehearse([holds], Network(**losses), lambda rehearsal: rehearsal.run(saga, SEAT))


@pytest.mark.parametrize("guard", [barrier.transaction, barrier.effect])
@pytest.mark.parametrize(
    ("options", "lost"),
    [
        ({"retry": ONCE}, []),
        ({"retry": ONCE}, ["lookup", "compensation 1", "compensation 3"]),
        ({"at_most_once": True}, []),
        ({"retry": ONCE, "idempotency_window": timedelta(hours=1)}, []),
        pytest.param({"retry": ONCE, "lookup": Find()}, ["lookup"], marks=pytest.mark.slow),
    ],
)
def test_compensation_gets_the_id(holds, guard, options, lost):
    holds.guard = guard
    end = play(holds, holding(**options), replies=["action", *lost])
    assert type(end) is Compensated
    assert not end.unproven
    assert holds.is_undone_once()


@pytest.mark.parametrize("without_id", ["OK", "NOT_FOUND", "INVALID_ARGUMENT"])
@pytest.mark.parametrize("lost", ["requests", "replies"])
def test_handler_may_check_its_request_before_the_barrier(holds, without_id, lost):
    holds.without_id = without_id
    end = play(holds, holding(retry=ONCE), **{lost: ["action"]})
    assert type(end) is Compensated
    assert not end.unproven
    assert holds.undone == holds.made
    assert len(holds.made) == (lost == "replies")


@pytest.mark.parametrize("without_id", ["OK", "NOT_FOUND"])
def test_compensation_parks_if_the_barrier_was_never_asked(holds, without_id):
    holds.without_id = without_id
    assert isinstance(play(holds, holding(at_most_once=True), replies=["action"]), CompensationFailed)


@LOSSES
def test_abort_after_a_lost_reply(holds, lost):
    retried = asyncio.Event()

    async def body(rehearsal):
        handle = await rehearsal.client.start(holding(), SEAT)
        await retried.wait()
        await handle.abort()
        await rehearsal.settled(handle.saga_id)

    rehearse([holds], Network(replies=lost, before={"action 2": retried.set}), body)
    assert holds.is_undone_once()


@LOSSES
def test_client_driven_step_is_undone_and_never_reported_as_done(holds, lost):
    async def body(rehearsal):
        with suppress(errors.AmendsError):
            async with rehearsal.client.open(saga_id="s-1") as saga:
                await saga.call("hold", Do(name="A7"), compensation=Undo(), retry=ONCE)
                pytest.fail("the call returned")
        await rehearsal.settled("s-1")

    rehearse([holds], Network(replies=lost), body)
    assert holds.is_undone_once()


def test_failed_undo_of_an_interrupted_effect_is_retried(holds):
    """Its first attempt has sealed the action's key, which does not prove that the action never ran."""
    holds.guard = barrier.effect
    holds.crashes = True
    play(holds, holding(retry=ONCE))
    assert holds.undone == [""]


class StepNetwork(Network):
    """Leaves the launches of a function alone."""

    async def call(self, site, send):
        return await (super().call(site, send) if site.step == "hold" else send())


desk = Service("lost.Desk")


@desk.saga(timeout=timedelta(days=1))
async def try_holding(saga: RunningSaga, seat: pb.DoRequest) -> pb.DoResponse:
    try:
        return await saga.try_call("hold", Do(name=seat.name), compensation=Undo(), retry=ONCE)
    except errors.StepGivenUp as failure:
        return pb.DoResponse(effect_id=failure.reason)


@pytest.mark.parametrize(
    "losses", [{"replies": ["action"]}, {"replies": ["action", "lookup"]}, {"requests": ["action"]}]
)
def test_tried_step_is_undone_and_stays_given_up(holds, losses):
    end = rehearse([holds, desk], StepNetwork(**losses), lambda rehearsal: rehearsal.run(try_holding, SEAT))
    assert end.output.effect_id == "OUTCOME_UNKNOWN"
    assert holds.undone == holds.made
    assert len(holds.made) == ("replies" in losses)


@pytest.mark.parametrize("saga", [holding(retry=ONCE), try_holding], ids=["declared", "tried"])
def test_refused_empty_id_is_fetched_again_after_an_outage(holds, saga):
    holds.without_id = "INVALID_ARGUMENT"
    network = StepNetwork(replies=["action", "lookup 1", "lookup 2", "lookup 3", "lookup 4"])
    end = rehearse([holds, desk], network, lambda rehearsal: rehearsal.run(saga, SEAT))
    assert (end.output.effect_id == "OUTCOME_UNKNOWN") if saga is try_holding else isinstance(end, Compensated)
    assert not end.unproven
    assert holds.is_undone_once()


@pytest.mark.slow
@pytest.mark.parametrize("by_key", [False, True])
async def test_log_names_the_field_that_no_barrier_can_supply(holds, tmp_path, caplog, by_key):
    holds.guard = barrier.effect
    holds.crashes = True
    async with amends.embedded(f"sqlite:///{tmp_path}/ledger.db", services=[holds]) as client:
        await client.run(holding(retry=ONCE, by_key=by_key), SEAT)

    assert holds.undone == [""]
    assert ("effect_id" in caplog.text.partition("compensation ended without")[2]) is not by_key

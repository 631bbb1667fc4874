"""Sleeps on a coordinator with virtual time (S12, L1)."""

import asyncio
from datetime import timedelta

import pytest

from amends import Committed, InvalidRequestError, Saga
from amends.v1.operator_service_pb2 import Hold, PlaceHoldRequest, ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.integration.flow.workshop import Decision, Job, Order, log, progress, rehearsed, states, work

SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)

cooling = Saga("cooling", input=Order)
cooling.step("hold", work(Job("hold")))
cooling.sleep("cool_off", MINUTE)
cooling.pivot("confirm", progress(Job("1")))


async def stalled(rehearsal):
    return [saga.saga_id async for saga in rehearsal.client.list(stalled_for=5 * SECOND)]


@pytest.mark.parametrize("down_s", [None, 5, 90])
@rehearsed
async def test_crash_neither_restarts_nor_shortens_a_sleep(rehearsal, down_s):
    began_s = asyncio.get_running_loop().time()
    handle = await rehearsal.client.start(cooling, Order(), saga_id="s")
    await asyncio.sleep(30)
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "saga s"], "a sleeping saga has no driver"
    if down_s is not None:
        rehearsal.kill(restart_after=down_s * SECOND)
    end = await handle.wait()
    assert (type(end), end.failed_steps) == (Committed, ())
    assert 60 <= log.polls[0] - began_s <= max(60, 30 + (down_s or 0)) + 15
    assert states(await handle.get())["cool_off"] == "SUCCEEDED"


@rehearsed
async def test_sleeping_saga_shows_its_sleep_and_is_not_stalled(rehearsal):
    handle = await rehearsal.client.start(cooling, Order())
    await asyncio.sleep(30)
    saga = await handle.get()
    sleep = saga.intents[-1]
    assert (sleep.sleep_duration.ToTimedelta(), sleep.next_attempt_time) == (MINUTE, saga.sleep_end_time)
    assert saga.progress_time == sleep.create_time
    assert [each.sleep_end_time async for each in rehearsal.client.list()] == [saga.sleep_end_time]
    assert await stalled(rehearsal) == []
    await handle.wait()
    assert not (await handle.get()).HasField("sleep_end_time")


@rehearsed
async def test_sleep_does_not_hide_a_stalled_branch(rehearsal):
    saga = Saga("s", input=Order)
    saga.sleep("nap", MINUTE)
    saga.step("stuck", work(Job("down")), after=())
    handle = await rehearsal.client.start(saga, Order(), saga_id="s")
    await asyncio.sleep(20)
    assert await stalled(rehearsal) == ["s"]
    assert not (await handle.get()).HasField("sleep_end_time")


@pytest.mark.parametrize("delay_s", [0, 30])
@rehearsed
async def test_sleep_refuses_signals_and_an_early_one_for_a_later_step_does_not_end_it(rehearsal, delay_s):
    saga = Saga("s", input=Order)
    saga.step("hold", work(Job("slow")))
    saga.sleep("nap", MINUTE)
    saga.wait_for("decision", Decision)
    handle = await rehearsal.client.start(saga, Order())
    await asyncio.sleep(delay_s)
    with pytest.raises(InvalidRequestError, match="nap is a sleep"):
        await handle.signal("nap", Decision(approved=True))
    await handle.signal("decision", Decision(approved=True))
    await asyncio.sleep(20)
    assert (states(await handle.get())["nap"], await stalled(rehearsal)) == ("WAITING", [])
    await handle.result()


@rehearsed
async def test_abort_ends_a_sleep_at_once(rehearsal):
    handle = await rehearsal.client.start(cooling, Order())
    await asyncio.sleep(10)
    await handle.abort("changed my mind")
    await asyncio.sleep(5)
    saga = await handle.get()
    assert (saga.state, states(saga)["cool_off"], log.undone) == (saga.STATE_COMPENSATED, "DROPPED", ["hold"])


@rehearsed
async def test_failure_in_a_parallel_branch_ends_a_sleep(rehearsal):
    saga = Saga("s", input=Order)
    saga.sleep("nap", 50 * MINUTE)
    slow = saga.step("slow", work(Job("slow")), after=())
    saga.step("refuse", work(Job("refuse")), after=[slow])
    async with asyncio.timeout(10):
        end = await rehearsal.run(saga, Order())
    assert (end.reason, log.undone) == ("CLOSED", ["slow"])


@rehearsed
async def test_sleep_past_the_pivot_does_not_use_up_the_timeout(rehearsal):
    saga = Saga("s", input=Order, timeout=MINUTE)
    saga.pivot("ship", work(Job("slow")))
    saga.sleep("nap", 59 * SECOND)
    saga.retriable("survey", work(Job("survey")))
    await rehearsal.run(saga, Order(), saga_id="s")
    ended = await rehearsal.settled("s")
    assert (ended.state, list(ended.dead_letters)) == (ended.STATE_COMMITTED, [])


@pytest.mark.parametrize(("rush", "state", "took_s"), [(True, "SUCCEEDED", 60), (False, "SKIPPED", 0)])
@rehearsed
async def test_conditional_sleep_as_the_only_step(rehearsal, rush, state, took_s):
    saga = Saga("s", input=Order)
    saga.sleep("nap", MINUTE, when=saga.input.rush)
    await rehearsal.run(saga, Order(rush=rush), saga_id="s")
    ended = await rehearsal.settled("s")
    assert states(ended) == {"nap": state}
    assert took_s <= (ended.end_time.ToDatetime() - ended.create_time.ToDatetime()).total_seconds() < took_s + 2


@rehearsed
async def test_sleep_runs_under_a_hold_and_the_next_call_waits(rehearsal):
    operator = OperatorServiceStub(rehearsal.channel)
    handle = await rehearsal.client.start(cooling, Order())
    await asyncio.sleep(10)
    await operator.PlaceHold(PlaceHoldRequest(scope=Hold.SCOPE_EVERYTHING, reason="maintenance"))
    await asyncio.sleep(80)
    assert log.polls == []
    await operator.ReleaseHold(ReleaseHoldRequest(scope=Hold.SCOPE_EVERYTHING, reason="done"))
    async with asyncio.timeout(10):
        await handle.result()

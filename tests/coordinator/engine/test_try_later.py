"""A call that is told to try later for ever reaches an operator (L1). Time is virtual."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import Compensated, CompensationFailed, Rejected, Retry, Saga, Service, TryLater
from amends.testing import Rehearsal, run
from amends.v1 import saga_pb2

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

BUDGET_S = 10
BUDGET = Retry(maximum_delay=timedelta(seconds=2), total_timeout=timedelta(seconds=BUDGET_S), maximum_attempts=2)


@dataclass
class Job:
    busy_s: float = 0


def now_s():
    return asyncio.get_running_loop().time()


stock = Service("later.Stock", barrier=False)
bank = Service("later.Bank", barrier=False)
refunds_s = []


@stock.step
async def work(job: Job) -> Job:
    if now_s() < job.busy_s:
        raise TryLater("not now")
    return job


@stock.step
async def other_work(job: Job) -> Job:
    return await work.function(job)


@stock.step
async def lose_reply(job: Job) -> Job:
    raise TimeoutError


@stock.step
async def refuse(job: Job) -> Job:
    raise Rejected("no")


@bank.step
async def refund(job: Job) -> None:
    refunds_s.append(now_s())


def rehearse(story):
    async def main():
        async with Rehearsal({"stock": [stock], "bank": [bank]}) as rehearsal:
            await story(rehearsal)

    run(main)


def failing(*compensations):
    saga = Saga("failing", input=Job)
    for number, compensation in enumerate(compensations):
        saga.step(f"s{number}", work(Job())).compensated_by(compensation, by_key=True, retry=BUDGET)
    saga.pivot("refuse", refuse(Job()))
    return saga


def test_compensation_is_parked_and_a_retry_finishes_it():
    async def story(rehearsal):
        assert isinstance(await rehearsal.run(failing(work(Job(60))), Job(), saga_id="s"), CompensationFailed)
        [letter] = (await rehearsal.settled("s")).dead_letters
        assert letter.reason == letter.REASON_BUDGET_SPENT
        assert letter.last_error == "not now"
        assert BUDGET_S - 2 <= now_s() <= 2 * BUDGET_S
        await asyncio.sleep(60)
        await rehearsal.retry(letter.dead_letter_id)
        ended = await rehearsal.settled("s")
        assert ended.state == saga_pb2.Saga.STATE_COMPENSATED
        assert not ended.unproven

    rehearse(story)


def test_short_wait_uses_no_attempts():
    async def story(rehearsal):
        assert isinstance(await rehearsal.run(failing(work(Job(BUDGET_S / 2))), Job()), Compensated)

    rehearse(story)


def test_action_waits_beyond_its_budget():
    saga = Saga("patient", input=Job)
    saga.pivot("work", work(Job(5 * BUDGET_S)), retry=BUDGET)

    async def story(rehearsal):
        await rehearsal.run(saga, Job(), saga_id="s")
        assert (await rehearsal.settled("s")).state == saga_pb2.Saga.STATE_COMMITTED

    rehearse(story)


def test_busy_service_delays_another_for_one_budget():
    async def story(rehearsal):
        await rehearsal.run(failing(refund(Job()), other_work(Job(1e6)), work(Job(1e6))), Job())
        assert BUDGET_S - 2 <= refunds_s.pop() < 1.5 * BUDGET_S

    rehearse(story)


def test_on_compensated_step_is_parked():
    saga = failing()
    saga.on_compensated("notify", work(Job(1e6)), retry=BUDGET)

    async def story(rehearsal):
        await rehearsal.client.start(saga, Job(), saga_id="s")
        await asyncio.sleep(2 * BUDGET_S)
        assert [letter.step for letter in (await rehearsal.client.get("s")).dead_letters] == ["notify"]

    rehearse(story)


def test_lookup_does_not_block_a_rollback_for_ever():
    saga = Saga("lost", input=Job, timeout=timedelta(seconds=5))
    step = saga.step("lost", lose_reply(Job())).compensated_by(refund(Job()), by_key=True)
    step.looked_up_by(work(Job(1e6)), retry=BUDGET)

    async def story(rehearsal):
        assert isinstance(await rehearsal.run(saga, Job()), Compensated)
        assert refunds_s.pop() < 3 * BUDGET_S

    rehearse(story)

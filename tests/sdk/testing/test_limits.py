"""A fault and the journal see each attempt once, however often `rate=` or `concurrency=` turns it away."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace

import pytest

from amends import Committed, Saga, Service, current_step
from amends.testing import Answer, Called, FaultMatrix, NoFault, Outcome, Rehearsal, Replied, run

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time, pytest.mark.slow]

LIMITS = pytest.mark.parametrize("limit", [{"rate": 1}, {"concurrency": 1}], ids=["rate", "concurrency"])


@dataclass
class Order:
    pass


def post(ran, **limit):
    service = Service("test.Post", barrier=False, **limit)

    @service.step
    async def send(_: Order) -> None:
        ran.append((current_step().saga_id, current_step().step, current_step().attempt))
        await asyncio.sleep(1)

    @service.step
    async def undo(_: Order) -> None:
        await asyncio.sleep(1)

    return SimpleNamespace(service=service, send=send, undo=undo)


def parallel(**options):
    saga = Saga("parallel", input=Order)
    steps = post([])
    for name in "abc":
        saga.step(name, steps.send(saga.input), compensation=steps.undo(saga.input), after=[], **options)
    return saga


class FirstReplyLost(NoFault):
    async def call(self, site, send):
        answer = await send()
        return Answer(outcome=Outcome.UNKNOWN, status_code="UNAVAILABLE") if site.attempt == 1 else answer


@LIMITS
def test_fault_at_the_first_attempt_meets_the_call_that_runs(limit):
    ran = []

    async def rehearse():
        async with Rehearsal({"post": [post(ran, **limit).service]}, fault=FirstReplyLost()) as rehearsal:
            ends = await asyncio.gather(*(rehearsal.run(parallel(), Order(), saga_id=each) for each in "12"))
        assert {type(end) for end in ends} == {Committed}
        return rehearsal

    rehearsal = run(rehearse)
    assert sorted(ran) == [(saga, step, attempt) for saga in "12" for step in "abc" for attempt in (1, 2)]
    counts = Counter(type(entry.what) for entry in rehearsal.journal)
    assert counts[Called] == counts[Replied] == len(ran)
    assert "/action waits for " in rehearsal.timeline()


@pytest.mark.invariant("S13")
def test_kill_leaves_queued_calls_without_doubt():
    ran = []

    async def rehearse():
        async with Rehearsal({"post": [post(ran, rate=1 / 30).service]}) as rehearsal:
            running = asyncio.create_task(rehearsal.run(parallel(at_most_once=True), Order()))
            await asyncio.sleep(10)
            rehearsal.kill(restart_after=timedelta(seconds=1))
            return await running

    assert isinstance(run(rehearse), Committed)
    assert [attempt for *_, attempt in ran] == [1, 1, 1]


@pytest.mark.sampled(3)
@LIMITS
@pytest.mark.parametrize(
    ("case", "run_count"),
    [
        ("action/duplicate-at-once", 2),
        ("action/killed-before-record", 2),
        ("action/abort-during", 1),
        ("compensation/killed-after-effect", 1),
    ],
)
def test_matrix_injects_its_fault_and_raises_no_false_alarm(limit, case, run_count):
    ran = []

    @asynccontextmanager
    async def world():
        yield SimpleNamespace(participants=lambda: {"post": [post(ran, **limit).service]}, check=lambda _: None)

    matrix = FaultMatrix(parallel(), input=Order(), world=world)
    for name in "abc":
        ran.clear()
        result = matrix.run(f"parallel/{name}/{case}")
        assert result.met, result.report()
        assert result.findings == (), result.report()
        assert [step for _, step, _ in ran].count(name) == run_count, result.timeline

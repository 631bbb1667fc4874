"""Items read their own value without visiting the whole list."""

import asyncio

import pytest

from amends import Committed, Saga
from amends.testing import Rehearsal, run
from amends_coordinator.core.model.layered_map import MAX_FLAT
from amends_coordinator.definitions.bindings import flow
from tests.support.work import counting_lines
from tests.system.control_flow.workshop import Job, Order, echo, log, states, with_workshop, work, workshop

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def parsed_sizes(monkeypatch):
    def counting(kind):
        parse = original(kind)
        return lambda payload: sizes.append(len(payload)) or parse(payload)

    original = flow._parser
    sizes[:] = []
    monkeypatch.setattr(flow, "_parser", counting)


sizes = []


@pytest.mark.parametrize("source", ["input", "response", "fan_out"])
@with_workshop
async def test_each_list_is_parsed_a_few_times_and_not_per_item(rehearsal, source):
    saga = Saga("s", input=Order)
    order = Order(jobs=[Job(f"job-{number}") for number in range(50)])
    if source == "fan_out":
        jobs = saga.for_each("first", saga.input.jobs, work).responses
    else:
        jobs = saga.input.jobs if source == "input" else saga.read_only("read", echo(saga.input)).response.jobs
    saga.for_each("each", jobs, work, concurrency=1)
    end = await rehearsal.run(saga, order)
    assert isinstance(end, Committed)
    assert [name.lower() for name in log.done[-50:]] == [job.name for job in order.jobs]
    assert 0 < sum(sizes) < 10 * len((await rehearsal.client.get(end.saga_id)).input.value)


@with_workshop
async def test_fan_out_over_responses_skips_the_items_that_failed(rehearsal):
    saga = Saga("s", input=Order)
    first = saga.for_each("first", saga.input.jobs, work, kind="retriable", best_effort=True, concurrency=1)
    saga.for_each("second", first.responses, work, kind="retriable", concurrency=1)
    await rehearsal.run(saga, Order(jobs=[Job(name) for name in ("refuse", "a", "refuse", "refuse", "b", "c")]))
    assert log.done == ["a", "b", "c", "A", "B", "C"]


@with_workshop
async def test_watch_of_a_large_saga_skips_versions_and_ends_at_once(rehearsal):
    saga = Saga("s", input=Order)
    saga.for_each("each", saga.input.jobs, work, concurrency=1)
    handle = await rehearsal.client.start(saga, Order(jobs=[Job("a")] * 100))
    seen = [(each, asyncio.get_running_loop().time()) async for each in handle.watch()]
    first, began_s = seen[0]
    last, ended_s = seen[-1]
    assert len(seen) < (last.write_count - first.write_count) / 2
    assert isinstance(handle.end(last), Committed)
    assert ended_s - began_s < 100 * 0.01 + 0.005


def work_per_item(saga, count):
    """Return the executed lines per item of a saga that commits, and the stored saga."""

    async def main():
        async with Rehearsal({"workshop": [workshop]}, settings={"payload_limit_bytes": 4_000}) as rehearsal:
            await rehearsal.run(saga, Order(jobs=[Job("a")]))
            with counting_lines() as lines:
                end = await rehearsal.run(saga, Order(jobs=[Job("a")] * count))
            assert isinstance(end, Committed)
            return lines.count / count, await rehearsal.client.get(end.saga_id)

    return run(main)


def test_work_per_item_is_flat_when_no_request_can_be_built():
    saga = Saga("s", input=Order)
    too_large = echo(Order(names=["n" * 5_000]))
    saga.for_each("each", saga.input.jobs, lambda _: too_large, kind="read_only", best_effort=True, concurrency=1)
    small, _ = work_per_item(saga, 15)
    large, stored = work_per_item(saga, 150)
    assert states(stored) == {"each": "SUCCEEDED"} | {f"each.{number}": "FAILED" for number in range(150)}
    assert large < small


@pytest.mark.exhaustive
def test_work_per_item_is_flat_over_the_responses_of_a_fan_out():
    """Both sizes are above `MAX_FLAT`, below which rows cost less. One more line per pair of items adds 3%."""
    saga = Saga("s", input=Order)
    first = saga.for_each("first", saga.input.jobs, work, concurrency=1)
    saga.for_each("second", first.responses, work, concurrency=1)
    assert work_per_item(saga, 160)[0] < 1.02 * work_per_item(saga, MAX_FLAT + 8)[0]


@pytest.mark.parametrize("refused", [None, 70])
@with_workshop
async def test_answers_that_arrive_together_share_a_write(rehearsal, refused):
    """S4: every item that ran is undone once, also if the refusal is in the middle of a batch."""
    saga = Saga("s", input=Order)
    saga.for_each("each", saga.input.jobs, work, concurrency=32)
    jobs = [Job("refuse" if number == refused else f"job-{number}") for number in range(100)]

    stored = await rehearsal.client.get((await rehearsal.run(saga, Order(jobs=jobs))).saga_id)

    assert stored.write_count < 30
    assert len(set(log.keys)) == len(log.keys)
    assert log.peak <= 32
    if refused is None:
        assert sorted(log.done) == sorted(job.name for job in jobs)
    else:
        assert sorted(log.undone) == sorted(log.done)
        assert len(log.done) >= refused

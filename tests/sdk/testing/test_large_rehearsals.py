"""A rehearsal that runs many sagas at one instant of virtual time."""

import time
from datetime import timedelta
from types import SimpleNamespace

import pytest

from amends import RunningSaga, Service
from amends.testing import Rehearsal, StuckError, run
from amends.testing._runtime import virtual_time
from amends_coordinator.core.index.progress import SagaIndex
from amends_coordinator.ledger.memory import store

pytestmark = pytest.mark.virtual_time

HOUR = timedelta(hours=1)

shop = Service("large.Shop", barrier=False)
machine = SimpleNamespace(lost_s=0.0)


@shop.step
async def work(number: int) -> None:
    machine.lost_s += virtual_time.PATIENCE_S / 3


@shop.saga(timeout=HOUR)
async def line(saga: RunningSaga, number: int) -> None:
    await saga.pivot(work(number))


@shop.saga(timeout=HOUR)
async def empty_line(saga: RunningSaga, number: int) -> None:
    pass


@shop.saga(timeout=HOUR)
async def order(saga: RunningSaga, line_count: int) -> None:
    for number in range(line_count):
        await saga.retriable(empty_line(number))


@pytest.fixture
def slow_machine(monkeypatch):
    """Let the loop's real clock include `machine.lost_s`."""
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + machine.lost_s, sleep=time.sleep)
    monkeypatch.setattr(virtual_time, "time", clock)


@pytest.mark.usefixtures("slow_machine")
def test_sagas_that_make_progress_are_not_stuck():
    async def main():
        async with Rehearsal({"shop": [shop]}) as rehearsal:
            for number in range(6):
                await rehearsal.client.run(line(number))
            return await rehearsal.client.count()

    assert run(main).committed == 6


@pytest.mark.usefixtures("slow_machine")
def test_a_loop_that_only_repeats_a_start_is_stuck():
    async def main():
        async with Rehearsal({"shop": [shop]}) as rehearsal:
            while True:
                await rehearsal.client.run(line(1), saga_id="line")
                machine.lost_s += 1

    with pytest.raises(StuckError, match="was paused"):
        run(main)


def test_report_of_a_child_does_not_index_its_whole_parent_again(monkeypatch):
    monkeypatch.setattr(store, "MIN_INDEXED_INTENTS", 4)
    update = SagaIndex.update
    sizes = []

    def counting(index, view, changed):
        sizes.append(len(changed))
        update(index, view, changed)

    async def main():
        async with Rehearsal({"shop": [shop]}) as rehearsal:
            await rehearsal.client.run(order(12))
            return await rehearsal.client.count()

    monkeypatch.setattr(SagaIndex, "update", counting)

    assert run(main).committed == 13
    assert max(sizes) <= 4

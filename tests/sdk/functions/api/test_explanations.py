"""A saga function learns why a query failed, and says why its child waits."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from amends import RunningSaga, Saga, Service, StepGivenUp
from amends.testing import Rehearsal, run

pytestmark = pytest.mark.virtual_time


@dataclass
class Report:
    text: str = ""


def test_a_query_with_an_oversized_response_runs_once():
    service = Service("reports.Large", barrier=False)
    calls = []

    @service.step
    async def fetch(report: Report) -> Report:
        calls.append(report)
        return Report("x" * 1_200_000)

    @service.saga(timeout=timedelta(hours=1))
    async def flow(saga: RunningSaga, report: Report) -> Report:
        try:
            return await saga.call("fetch", fetch(report), read_only=True)
        except StepGivenUp as error:
            return Report(error.reason)

    async def main():
        async with Rehearsal({"reports": [service]}) as rehearsal:
            end = await rehearsal.client.run(flow, Report())
        assert end.output == Report("RESPONSE_TOO_LARGE")
        assert len(calls) == 1

    run(main)


def test_a_function_names_the_holder_only_while_its_child_waits_for_the_lock():
    service = Service("reports.Locked", barrier=False)
    printing = Saga("printing", input=Report)
    printing.lock("printer")
    printing.sleep("print", timedelta(seconds=20))

    @service.saga(timeout=timedelta(hours=1))
    async def flow(saga: RunningSaga, report: Report) -> None:
        await saga.pivot("print", printing(report))

    async def main():
        async with Rehearsal({"reports": [service]}) as rehearsal:
            await rehearsal.client.start(printing, Report(), saga_id="holder")
            handle = await rehearsal.client.start(flow, Report())
            await asyncio.sleep(10)
            assert (await handle.get()).waits_for.endswith("(printer) behind saga holder")
            await asyncio.sleep(20)
            assert not (await handle.get()).waits_for

    run(main)

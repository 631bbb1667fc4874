"""The schedules that a release has registered go on, and none of their periods runs twice."""

import asyncio

import pytest

from amends import Committed
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.release import releases_since
from tests.support.waiting import pause
from tests.system.compatibility.journal import calls_of
from tests.system.compatibility.scheduled_reports import (
    BACKFILLS,
    BOUND_S,
    DIRECTORY_DOWN,
    approved,
    backfill,
    office,
    reconcile,
    report,
    sagas_of_tick,
    shift,
)
from tests.system.compatibility.workers import serving

pytestmark = [
    pytest.mark.compatibility,
    pytest.mark.timeout(300),
    pytest.mark.parametrize("release", releases_since("0.13.0")),
]

STORED_PERIODS = {
    "invoice": ["invoice-2024-01"],
    "digest": ["digest-2024-W02"],
    "report": ["report-2024-01-08", "report-2024-01-09"],
    "reconcile": ["reconcile-2024-01-08"],
    "shift": ["shift-2024-01-08T05Z"],
    "pulse": ["pulse-2024-01-08T0515Z"],
}


async def committed_periods(client, name):
    return {saga.saga_id async for saga in client.list(labels={"amends.schedule": name}, states=["committed"])}


async def test_stored_periods_keep_their_ids_and_finish(release, ledger_url, restore, upgraded_node):
    restore(release, "schedules", ledger_url)
    DIRECTORY_DOWN.unlink()

    async with upgraded_node(ledger_url) as node, serving("office", node.address, office), asyncio.timeout(BOUND_S):
        client = node.client
        for name, (first, last) in BACKFILLS.items():
            repeat = await backfill(OperatorServiceStub(node.channel), name, first, last)
            assert repeat.existing_saga_ids == STORED_PERIODS[name]
            assert repeat.started_saga_ids == []

        for saga_id in ("report-2024-01-09", "shift-2024-01-08T05Z"):
            await client.signal(saga_id, approved)
        assert await client.handle(shift, "shift-2024-01-08T05Z").result() == "06:00 Europe/Berlin"
        for day in ("2024-01-08", "2024-01-09"):
            assert await client.handle(report, f"report-{day}").result() == day
            assert calls_of(f"report-{day}") == [f"report for {day}"]

        # The first tick had started its tenants' sagas, and the second had not yet listed them.
        for day in ("2024-01-08", "2024-01-09"):
            assert isinstance(await client.handle("reconcile_tick", f"reconcile-{day}").wait(), Committed)
            plain_id, hashed_id = await sagas_of_tick(client, f"reconcile-{day}")
            await client.signal(hashed_id, approved)
            assert plain_id == f"reconcile-{day}-acme"
            assert await client.handle(reconcile, plain_id).result() == f"acme {day}"
            assert await client.handle(reconcile, hashed_id).result() == f"Müller & Söhne {day}"


async def test_ticks_count_from_the_stored_deployment_and_a_pause_holds(release, ledger_url, restore, upgraded_node):
    """The program seems to have ended a minute ago, so `pulse` and `sweep` have each had a tick since."""
    restore(release, "schedules", ledger_url)

    async with upgraded_node(ledger_url) as node, asyncio.timeout(BOUND_S):
        operator = OperatorServiceStub(node.channel)
        stored = {status.name: status for status in (await operator.ListSchedules(pb.ListSchedulesRequest())).schedules}
        assert set(stored) == {*BACKFILLS, "sweep"}
        assert {name: status.hold.reason for name, status in stored.items() if status.HasField("hold")} == {
            "sweep": "maintenance"
        }

        missed_id = stored["pulse"].recent_periods[-1].saga_id
        async with serving("office", node.address, office):
            while missed_id not in await committed_periods(node.client, "pulse"):
                await pause(0.1)
            assert [saga async for saga in node.client.list(labels={"amends.schedule": "sweep"})] == []

            await operator.ReleaseHold(pb.ReleaseHoldRequest(scope="SCOPE_SCHEDULE", target="sweep", reason="done"))
            while not await committed_periods(node.client, "sweep"):
                await pause(0.1)

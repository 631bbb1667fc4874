"""An upgrade from the previous release repeats no period of a schedule, and loses none (S9).

The nodes follow PostgreSQL's clock, which the test moves from tick to tick. It is the night on which Berlin's clocks go
forward, so both ticks of `shift` fall into one hour. They come while nodes of both releases are running.
"""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.ledger.servers import ask
from tests.support.release import migrate, python_path
from tests.support.scenarios.processes import Process, coordinator
from tests.support.waiting import pause
from tests.system.compatibility.half_hourly import TENANTS

pytestmark = [pytest.mark.compatibility, pytest.mark.invariant("S9"), pytest.mark.timeout(600)]

BOUND_S = 90
DAY = "2031-03-30"
MIDNIGHT = datetime(2031, 3, 30, tzinfo=UTC)
TODAY = ""
"""The PYTHONPATH of this checkout."""

MOVABLE_CLOCK = """
CREATE TABLE public.clock_shift AS SELECT interval '0' AS shift;
ALTER FUNCTION pg_catalog.clock_timestamp RENAME TO real_clock_timestamp;
CREATE FUNCTION pg_catalog.clock_timestamp() RETURNS timestamptz LANGUAGE sql
    AS 'SELECT real_clock_timestamp() + shift FROM public.clock_shift';
"""
RARE_PERIODS = {
    "00:00": (f"report-{DAY}", DAY),
    "01:00": (f"shift-{DAY}T01Z", "03:00"),
    "01:30": (f"shift-{DAY}T0130Z", "03:30"),
}
"""The saga ids and arguments of the schedules that do not tick every half hour, by their time in UTC."""


class Night:
    """The ledger's clock, and the sagas that must have run by its time."""

    def __init__(self, url, folder):
        self.url = url
        self._folder = folder
        self._journal = folder / "journal"
        self._journal.touch()
        self._expected = set()
        self._next_tick = MIDNIGHT

        ask(url, MOVABLE_CLOCK)
        self._set_clock(MIDNIGHT - timedelta(minutes=20))

    def program(self, mode, target, path):
        arguments = ["tests.system.compatibility.half_hourly", mode, target, str(self._journal)]
        return Process(arguments, {"PYTHONPATH": path}, self._folder / "program.log", forked=True)

    def node(self, path):
        settings = {"AMENDS_SWEEP_INTERVAL_S": "0.5", "AMENDS_PARTICIPANT_LEASE_S": "86400"}
        return coordinator(self._folder, AMENDS_LEDGER_URL=self.url, PYTHONPATH=path, **settings)

    def tick(self, *, only_with_catch_up=False):
        """Move the clock to the next tick."""
        tick = self._next_tick
        self._next_tick += timedelta(minutes=30)
        self._set_clock(tick)

        time = f"{tick:%H:%M}"
        period = f"{DAY}T{tick:%H%M}Z"
        self._expected.add((f"sweep-{period}", time))
        self._expected.update((f"reconcile-{period}-{tenant}", f"{tenant} {time}") for tenant in TENANTS)
        if not only_with_catch_up:
            self._expected.add((f"pulse-{period}", time))
        if time in RARE_PERIODS:
            self._expected.add(RARE_PERIODS[time])

    async def check(self):
        """Wait until the expected sagas have committed, and check that no others have run."""
        deadline_s = asyncio.get_running_loop().time() + BOUND_S
        while not self._has_settled() and asyncio.get_running_loop().time() < deadline_s:
            await pause(0.2)

        assert self._recorded() == self._expected
        assert self._uncommitted() == []

    async def tick_and_check(self):
        self.tick()
        await self.check()

    def _set_clock(self, time):
        ask(self.url, "UPDATE public.clock_shift SET shift = %s - real_clock_timestamp()", time)

    def _has_settled(self):
        return self._recorded() >= self._expected and not self._uncommitted()

    def _recorded(self):
        return {tuple(line.split("\t")) for line in self._journal.read_text("utf-8").splitlines()}

    def _uncommitted(self):
        return ask(self.url, "SELECT id, state FROM saga WHERE state <> 'COMMITTED'")


@pytest.fixture
async def night(previous_release, postgres_database, tmp_path):
    await migrate(postgres_database, python_path(previous_release))
    return Night(postgres_database, tmp_path)


async def upgrade(process):
    await process.stop()
    process.set(PYTHONPATH=TODAY)
    await process.start()


async def upgrade_two_nodes(night, first, second):
    """Follow the upgrade guide, with a tick in each state of the fleet and during each restart."""
    await night.tick_and_check()
    await migrate(night.url, TODAY)

    night.tick()
    await upgrade(first)
    await night.check()
    await night.tick_and_check()
    await night.tick_and_check()

    restart = asyncio.create_task(upgrade(second))
    await night.tick_and_check()
    await restart
    await night.tick_and_check()


async def test_rolling_upgrade_of_an_embedded_application(previous_release, night, running):
    processes = [await running(night.program("embedded", night.url, python_path(previous_release))) for _ in range(2)]

    await upgrade_two_nodes(night, *processes)


@pytest.mark.exhaustive
async def test_rolling_upgrade_of_nodes_and_then_workers(previous_release, night, running):
    nodes = [await running(night.node(python_path(previous_release))) for _ in range(2)]
    addresses = "ipv4:" + ",".join(node.address for node in nodes)
    old_worker = await running(night.program("worker", addresses, python_path(previous_release)))

    await upgrade_two_nodes(night, *nodes)

    night.tick()
    await running(night.program("worker", addresses, TODAY))
    await night.check()
    await night.tick_and_check()

    await old_worker.stop()
    await night.tick_and_check()


@pytest.mark.exhaustive
async def test_ticks_between_the_releases_start_as_after_an_outage(previous_release, night, running):
    process = await running(night.program("embedded", night.url, python_path(previous_release)))
    await night.tick_and_check()
    await process.stop()

    night.tick(only_with_catch_up=True)
    night.tick()
    await migrate(night.url, TODAY)
    await upgrade(process)

    await night.check()

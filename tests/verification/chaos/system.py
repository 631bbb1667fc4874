"""Starts the processes under test and injects faults into them."""

import asyncio
import itertools
import os
import signal
import time
from contextlib import AsyncExitStack, asynccontextmanager

from amends_coordinator.ledger.factory import upgrade
from tests.support.generated.scenario import PARTICIPANTS
from tests.support.ledger.servers import ask
from tests.support.postgres import PostgresServer
from tests.support.scenarios.processes import Process
from tests.verification.chaos.worker import open_agency, open_application

BOUND_S = 60
UNFINISHED = "state NOT IN ('COMMITTED', 'COMPENSATED')"
IS_CALLING = "id IN (SELECT saga_id FROM intent WHERE state = 'PENDING' AND next_attempt_time IS NULL AND method <> '')"


class System:
    """Three nodes, three participants, two workers, and a PostgreSQL primary with a synchronous standby.

    Attributes:
        takeovers_s: For each kill that interrupted calls, the time until live nodes had claimed all of their sagas.
            A saga that only waits keeps its dead owner until it is due, so it does not count.
        fencings_s: For each of these kills, the time until the node was fenced.
        interrupted_children: How many unfinished children and handlers the killed nodes owned.
    """

    def __init__(self, data, primary, standby, lease_s):
        self.data = data
        self.primary = primary
        self.standby = standby
        self.takeovers_s = []
        self.fencings_s = []
        self.interrupted_children = 0
        # The standby comes first, so a node must look for the primary.
        self.url = f"postgresql://postgres@127.0.0.1:{standby.port},127.0.0.1:{primary.port}/postgres"
        settings = {
            "AMENDS_LEDGER_URL": self.url,
            "AMENDS_HOST": "127.0.0.1",
            "AMENDS_PORT": "{port}",
            "AMENDS_LEASE_TTL_S": str(lease_s),
            "AMENDS_HEARTBEAT_INTERVAL_S": str(lease_s / 5),
        }
        self.nodes = {
            name: Process([f"{__package__}.node"], {**settings, "AMENDS_NODE_NAME": name}, data / f"{name}.log")
            for name in ("node1", "node2", "node3")
        }
        self.participants = []
        self.workers = []
        self._least_children = itertools.cycle((1, 0))  # every other kill waits for a node that runs a child

    @property
    def target(self):
        return ",".join(node.address for node in self.nodes.values())

    @property
    def streamed_count(self):
        """How many calls the participants have received on call streams."""
        return (self.data / "streamed").stat().st_size

    async def query(self, statement, *values):
        return await asyncio.to_thread(ask, self.primary.url("postgres"), statement, *values)

    async def until(self, statement, *values):
        """Poll until a query returns a row, and return that row."""
        deadline_s = time.monotonic() + BOUND_S
        while not (rows := await self.query(statement, *values)):
            assert time.monotonic() < deadline_s, f"no row after {BOUND_S} s: {statement} {values}"
            await asyncio.sleep(0.2)
        return rows[0]

    async def kill_node(self):
        node_id, node = await self._busiest_node(least_children=next(self._least_children))
        killed_s = time.monotonic()
        await node.kill()
        owned = await self.query(f"SELECT id, {IS_CALLING} FROM saga WHERE owner = %s AND {UNFINISHED}", node_id)
        self.interrupted_children += sum("~" in saga_id for saga_id, _ in owned)
        interrupted = [saga_id for saga_id, is_calling in owned if is_calling]
        async with asyncio.TaskGroup() as group:
            group.create_task(node.start())
            await self.until("SELECT 1 FROM node WHERE node_id = %s AND fenced", node_id)
            fenced_s = time.monotonic()
            orphans = f"SELECT 1 FROM saga WHERE id = ANY(%s) AND {UNFINISHED} AND (owner IS NULL OR owner = %s)"
            await self.until(f"SELECT 1 WHERE NOT EXISTS ({orphans})", interrupted, node_id)
            if interrupted:
                self.fencings_s.append(fenced_s - killed_s)
                self.takeovers_s.append(time.monotonic() - killed_s)

    async def pause_node(self):
        """Freeze a node until it has been fenced, then wait for it to rejoin."""
        node_id, node = await self._busiest_node()
        os.kill(node.pid, signal.SIGSTOP)
        try:
            await self.until("SELECT 1 FROM node WHERE node_id = %s AND released", node_id)
        finally:
            os.kill(node.pid, signal.SIGCONT)
        await self.until("SELECT 1 FROM node WHERE starts_with(node_id, %s) AND NOT fenced", node_id.split("-")[0])

    async def kill_participant(self):
        self.participants.append(self.participants.pop(0))
        await self.participants[0].kill()
        await self.participants[0].start()

    async def kill_worker(self):
        """Kill each worker in turn, at a moment when a function awaits a step."""
        self.workers.reverse()
        await self.until("SELECT 1 FROM intent WHERE state = 'PENDING' AND starts_with(method, 'functions.Guarded/')")
        await self.workers[0].kill()
        await self.workers[0].start()

    async def fail_over(self):
        """Crash the primary and promote the standby."""
        await asyncio.to_thread(self.primary.kill)
        await asyncio.to_thread(self.standby.promote)
        self.primary = self.standby

    async def _busiest_node(self, least_children=0):
        current = "SELECT DISTINCT ON (split_part(node_id, '-', 1)) node_id FROM node WHERE NOT fenced"
        (node_id,) = await self.until(f"""
            SELECT owner FROM saga
            WHERE {UNFINISHED} AND owner IN ({current} ORDER BY split_part(node_id, '-', 1), started_time DESC)
            GROUP BY owner HAVING count(*) FILTER (WHERE strpos(id, '~') > 0) >= {least_children}
            ORDER BY count(*) DESC
        """)
        return node_id, self.nodes[node_id.split("-")[0]]


@asynccontextmanager
async def running_system(data, package, *, lease_s):
    """Run a `System` with its logs and the participants' databases in `data`."""
    async with AsyncExitStack() as cleanup:

        async def start(processes):
            async with asyncio.TaskGroup() as group:
                for process in processes:
                    cleanup.push_async_callback(process.kill)
                    group.create_task(process.start())

        cleanup.callback((primary := PostgresServer(package)).stop)
        cleanup.callback((standby := PostgresServer(package, primary=primary)).stop)
        system = System(data, primary, standby, lease_s)
        upgrade(system.url)
        await start(system.nodes.values())
        for name in PARTICIPANTS:
            arguments = [f"{__package__}.participant", name, system.target, "{port}", str(data / f"{name}.db")]
            system.participants.append(Process(arguments, {}, data / f"{name}.log"))
        await start(system.participants)

        open_application(data).database.engine.dispose()  # Otherwise the workers would race to create the file.
        open_agency(data).database.engine.dispose()
        for name in ("worker1", "worker2"):
            arguments = [f"{__package__}.worker", system.target, "{port}", str(data)]
            system.workers.append(Process(arguments, {}, data / f"{name}.log"))
        await start(system.workers)
        yield system

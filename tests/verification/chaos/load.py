"""Runs generated sagas, saga functions, transfers, restores, parcels and trips through SDK clients at a steady rate."""

import asyncio
import itertools
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from datetime import timedelta

import grpc

from amends import SagaClient, SyncSagaClient
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.generated.actors import Host, play
from tests.support.generated.draw import draw_real_time_saga
from tests.support.generated.evidence import Evidence
from tests.support.generated.functions.actors import Family
from tests.support.generated.functions.draw import draw_real_time_case
from tests.support.generated.participants import Database
from tests.support.generated.scenario import PARTICIPANTS
from tests.support.waiting import eventually
from tests.verification.chaos.families import FAMILIES
from tests.verification.chaos.restores import Restores
from tests.verification.chaos.retries import Journeys
from tests.verification.chaos.threaded import Threaded
from tests.verification.chaos.transfers import BANK, Bank, Transfers
from tests.verification.chaos.webhooks import Parcels
from tests.verification.chaos.worker import open_agency, open_application

CLIENTS = 6
SAGAS_PER_SHAPE = 12
"""A node validates and stores new steps one at a time. If every saga had its own, that queue would time clients out."""
SHAPES_IN_USE = 8
FAMILY_EVERY = 10
"""One saga in this many is from `FAMILIES`."""
TRANSFERS_EVERY = 10
"""A round of transfers starts with one generated saga in this many."""
FUNCTION_EVERY = 6
"""A saga function starts with one generated saga in this many."""
FUNCTION_ACCOUNTS = ("a", "b", "c")
MAX_IN_FLIGHT = 64
"""On a slow machine this lowers the rate, so that overload does not look like a fault."""
FINISH_BOUND_S = 150
QUIET_S = 6
CLIENT_PATIENCE = timedelta(minutes=1)
"""A client retries for its saga's idle timeout. The load shortens that, so this restores the default's length."""


class Load:
    """Starts sagas, and keeps what their clients were told."""

    def __init__(self, hosts, databases, transfers, restores, application, *, parcels, journeys):
        self.application = application
        self.functions = []
        self.transfers = transfers
        self.restores = restores
        self.parcels = parcels
        self.journeys = journeys
        self._hosts = itertools.cycle(hosts)
        self.databases = databases
        self.evidences = []
        self.tasks = set()

    @property
    def steady_loads(self):
        """The loads that start a saga whenever one of theirs ends."""
        return self.restores, self.parcels, self.journeys

    @property
    def running_tasks(self):
        return self.tasks.union(self.transfers.tasks, *(steady_load.tasks for steady_load in self.steady_loads))

    @property
    def started_count(self):
        return len(self.evidences) + len(self.functions)

    @property
    def finished_count(self):
        return self.started_count - len(self.tasks)

    async def progress(self, count):
        """Wait until `count` more sagas have finished."""
        goal = self.finished_count + count
        while (before := self.finished_count) < goal:
            await eventually(lambda: self.finished_count > before, what="a saga finishes", bound_s=FINISH_BOUND_S)

    async def generate(self, rate, seed):
        chance = random.Random(seed)
        while True:
            if len(self.tasks) < MAX_IN_FLIGHT:
                shape = seed * 100_000 + len(self.evidences) // SAGAS_PER_SHAPE + chance.randrange(SHAPES_IN_USE)
                family, rest = divmod(len(self.evidences), FAMILY_EVERY)
                saga = draw_real_time_saga(shape, f"s{shape}") if rest else FAMILIES[family % len(FAMILIES)]
                self.add(Evidence(f"{saga.name}-{len(self.evidences)}", saga))
                if len(self.evidences) % TRANSFERS_EVERY == 0:
                    self.transfers.start_round(len(self.evidences))
                if len(self.evidences) % FUNCTION_EVERY == 0:
                    self._add_function(seed, chance.choice(FUNCTION_ACCOUNTS))
            await asyncio.sleep(1 / rate)

    def add(self, evidence):
        self.evidences.append(evidence)
        self._spawn(play(next(self._hosts), evidence))

    def _add_function(self, seed, account):
        name = f"function-{len(self.functions)}"
        family = Family(next(self._hosts), self.application, draw_real_time_case(f"{seed} {name}", name), account)
        self.functions.append(family)
        self._spawn(family.play())

    def _spawn(self, coroutine):
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)


@asynccontextmanager
async def running_load(system, *, rate, seed=0, unavailable_timeout=None):
    """Start `rate` sagas per second during the block, then wait for them.

    `unavailable_timeout` is that of the clients which start and read sagas.
    """
    async with AsyncExitStack() as cleanup:
        databases = {name: Database(name, time.time, system.data / f"{name}.db") for name in PARTICIPANTS}
        application = open_application(system.data)
        agency = open_agency(system.data)
        for database in (*databases.values(), application.database, agency.database):
            cleanup.callback(database.engine.dispose)
        addresses = system.target.split(",")
        channels = [await cleanup.enter_async_context(grpc.aio.insecure_channel(each)) for each in addresses]
        operators = itertools.cycle([OperatorServiceStub(channel) for channel in channels])

        threads = ThreadPoolExecutor(4 * MAX_IN_FLIGHT)
        cleanup.callback(threads.shutdown, wait=False)
        blocking = cleanup.enter_context(SyncSagaClient(system.target, unavailable_timeout=CLIENT_PATIENCE))

        def new_client():
            return SagaClient(system.target, unavailable_timeout=CLIENT_PATIENCE)

        async def new_host():
            shared_client = await cleanup.enter_async_context(new_client())
            client = SagaClient(system.target, unavailable_timeout=unavailable_timeout)
            host = Host(
                client=await cleanup.enter_async_context(client),
                connect=lambda own: new_client() if own else nullcontext(shared_client),
                operator=lambda: next(operators),
                databases=databases,
                now=time.time,
                quiet_s=QUIET_S,
            )
            host.blocking = Threaded(blocking, threads)
            host.direct_client = host.client
            return host

        node_clients = [await cleanup.enter_async_context(SagaClient(address)) for address in addresses]
        transfers = Transfers(Bank(databases[BANK]), node_clients, seed)
        hosts = [await new_host() for _ in range(CLIENTS)]
        restores = Restores(hosts[0].client, system.data / "restores", seed)
        parcels = Parcels([host.client for host in hosts], system.data / "parcels", seed)
        journeys = Journeys(hosts, agency, seed)
        load = Load(hosts, databases, transfers, restores, application, parcels=parcels, journeys=journeys)

        for steady_load in load.steady_loads:
            steady_load.start()

        generating = asyncio.create_task(load.generate(rate, seed))
        try:
            yield load
            generating.cancel()
            for steady_load in load.steady_loads:
                steady_load.finish()
            with suppress(TimeoutError):  # the audit reports what is unfinished
                async with asyncio.timeout(FINISH_BOUND_S):
                    while unfinished := load.running_tasks:
                        await asyncio.wait(unfinished)
        finally:
            for task in (tasks := [generating, *load.running_tasks]):
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

"""Changes the system under a rehearsal: its participants' instances, its clock, and its ledger."""

import asyncio
from copy import copy
from datetime import timedelta
from unittest.mock import patch

from msgspec.structs import asdict, replace

from amends.testing import Rehearsal
from amends.v1 import annotations_pb2
from amends.v1 import registry_service_pb2 as pb
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from amends_coordinator.engine.engine import Engine
from tests.support.generated.actors import until_answered
from tests.support.generated.services import registration_of

POLL_S = 0.01


class Deployment(Rehearsal):
    """A rehearsal with the operations that only the owner of a system has."""

    def __init__(self, services, *, fault, **options):
        super().__init__(services, fault=fault, **options)
        self._network = fault
        self._services = services
        self._registry = RegistryServiceStub(self.channel)
        self._starts_held = False
        self._clock_lead_us = 0
        now = self._clock.now
        self.epoch_s = now() / 1e6 - self._loop.time()
        self._clock.now = lambda: now() + self._clock_lead_us

    @property
    def records(self):
        """The ledger's record of each saga, by its id."""
        return self._store.records

    @property
    def instant(self):
        return self._clock.now()

    @property
    def is_restoring(self):
        return self._store.is_restoring

    def fix_jitter(self):
        self._clock.fraction = lambda: 0.5

    def send_heartbeat(self):
        """An idle rehearsal skips its heartbeats, and a restore's pause begins at the last one."""
        for node in self._store.nodes.values():
            node.heartbeat = node.heartbeat if node.fenced else self.instant

    def wake(self):
        """An idle rehearsal polls its ledger again after a saga's write, but not after the release of a hold."""
        if self._incarnation:
            self._incarnation.coordinator._ledger._written.set()

    def held_starts(self):
        """Return a context manager in which the first node after `restore` starts as with `--start-held`."""
        open_ledger = Engine.open

        async def open_held(engine):
            await open_ledger(engine)
            if self._starts_held:
                await engine.commands.hold_after_restore()
                self._starts_held = False

        return patch.object(Engine, "open", open_held)

    async def back_up(self, saga_count):
        """Copy the ledger once it has this many sagas."""
        await _until(lambda: len(self._store.records) >= saga_count)
        store = self._store
        tables = {name: dict(table) for name, table in asdict(store).items() if isinstance(table, dict)}
        tables |= {name: {key: copy(row) for key, row in tables[name].items()} for name in ("records", "nodes")}
        return replace(store, **tables, holder=None)

    async def restore(self, backup, downtime_s):
        """Stop the node, and start one held on the backup. Without a backup no write is lost. Return the stop time."""
        await self._stop_node(downtime_s)
        stopped_s = self._loop.time()
        self._store = backup or self._store
        self._starts_held = True
        await _until(lambda: self._incarnation, interval_s=1)
        return stopped_s

    def shutdown_of(self, name):
        """Return the event that a participant's server sets when it is asked to stop."""
        return self._participants[name]._process._calls.long_steps.shutdown

    def step_clock(self, lead_s):
        self._clock_lead_us += round(lead_s * 1e6)

    async def correct_clock(self, lead_s):
        """A running node's clock never steps back, so this takes a restart."""
        await self._stop_node(1)
        self.step_clock(-lead_s)

    async def _start(self):
        """A node that starts during an outage of its ledger exits, and its supervisor starts it again."""
        await _until(lambda: not self._network.is_ledger_down)
        await super()._start()

    async def _stop_node(self, downtime_s):
        await _until(lambda: self._incarnation, interval_s=1)
        self.kill(restart_after=timedelta(seconds=downtime_s))

    async def make_static(self, name):
        await self.withdraw(name, 1)
        request = registration_of(name, self._services[name])
        request.connection.target = f"{name}:1"
        request.connection.insecure = True
        await until_answered(lambda: self._registry.RegisterParticipant, request)

    async def announce(self, name, number, barriers):
        """Register an instance. `barriers` says which of its services have gained or lost the annotation."""
        request = registration_of(name, self._services[name])
        request.instance.instance_id = f"{name}-{number}"
        request.instance.address = f"{name}:{number}"
        services = (each for file in request.descriptors.file for each in file.service if each.name in barriers)
        for service in services:
            for method in service.method:
                guarantee = annotations_pb2.GUARANTEE_BARRIER if barriers[service.name] else 0
                method.options.Extensions[annotations_pb2.step].guarantee = guarantee
        await until_answered(lambda: self._registry.RegisterParticipant, request)

    async def withdraw(self, name, number):
        request = pb.DeregisterParticipantRequest(name=name, instance_id=f"{name}-{number}")
        await until_answered(lambda: self._registry.DeregisterParticipant, request)


async def _until(condition, interval_s=POLL_S):
    while not condition():  # noqa: ASYNC110 - on virtual time
        await asyncio.sleep(interval_s)

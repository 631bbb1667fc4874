"""A participant registry on a manual clock, and announcements for it."""

from dataclasses import dataclass

from google.protobuf.descriptor_pb2 import FileDescriptorSet

from amends_coordinator.engine.registry.announcements import Announcement
from amends_coordinator.engine.registry.registry import Registry
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from amends_coordinator.ports.ledger import InstanceRow, LedgerUnavailableError, ParticipantRow
from tests.support.api.samples import SERVICE, ManualClock, scenario_files
from tests.support.engine.running import Telemetry

LEASE_US = 30_000_000


class CountingLedger(MemoryLedger):
    """Counts writes, and can be made unavailable."""

    def __init__(self) -> None:
        super().__init__()
        self.written = 0
        self.out_of_reach = False

    async def put_participant(self, participant: ParticipantRow, instance: InstanceRow | None, audit=None) -> None:
        """Count, then write."""
        if self.out_of_reach:
            raise LedgerUnavailableError("out of reach")
        self.written += 1
        await super().put_participant(participant, instance, audit)


@dataclass
class Bench:
    ledger: CountingLedger
    clock: ManualClock
    telemetry: Telemetry
    registry: Registry

    async def restarted(self) -> Registry:
        """A registry that knows only what the ledger has."""
        registry = Registry(ledger=self.ledger, clock=self.clock, telemetry=self.telemetry, lease_us=LEASE_US)
        await registry.load()
        return registry

    def addresses(self, participant: str = "") -> list[str]:
        """Where the service is reached."""
        return [row.address for row in self.registry.instances(service=SERVICE, participant=participant)]


def announcement(
    participant: str = "shop",
    instance: str = "i-1",
    *,
    files: FileDescriptorSet | None = None,
    services: tuple[str, ...] = (SERVICE,),
    address: str = "127.0.0.1:1",
) -> Announcement:
    """One instance, with the scenario's files unless others are given."""
    return Announcement(
        participant=participant,
        services=services,
        descriptors=scenario_files() if files is None else files,
        instance_id=instance,
        address=address,
        capacity=4,
    )

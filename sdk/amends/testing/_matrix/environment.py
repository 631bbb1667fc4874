"""The port through which a case reaches its coordinator and participants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    import grpc

    from amends._client.client import SagaClient
    from amends.testing._runtime.journal import JournalEvent
    from amends.v1 import saga_pb2


class Environment(Protocol):
    """The coordinator and participants that a case runs against."""

    @property
    def client(self) -> SagaClient:
        """A client of the coordinator."""
        ...

    @property
    def channel(self) -> grpc.aio.Channel:
        """A channel to the coordinator's public services."""
        ...

    async def settled(self, saga_id: str) -> saga_pb2.Saga:
        """Return the saga once it has ended or needs an operator."""
        ...

    def kill(self) -> None:
        """Stop the coordinator as SIGKILL would. A replacement starts automatically."""
        ...

    async def restart(self, participant: str | None = None) -> None:
        """Restart one participant, or all of them, discarding in-memory state."""
        ...

    def timeline(self, *, details: bool) -> str:
        """Format the events so far. `details` adds keys and responses."""
        ...

    def note(self, what: JournalEvent) -> None:
        """Add an event to the timeline. It may be called from any thread."""
        ...

    def coordinator_faults(self) -> Sequence[str]:
        """Return the coordinator's internal errors so far."""
        ...

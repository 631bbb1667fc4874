"""The ports between the relay and a database library.

The lease in `amends_outbox_relay` uses the database clock, so clock skew between hosts does not matter. The relay holds
no lock while it publishes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from amends._storage.outbox.event import Event

T = TypeVar("T")

commit_listeners: set[Callable[[], None]] = set()
"""Called from the committing thread after events commit, so that local relays need not poll."""

LEASE_NAME = "relay"
"""The primary key of the only row in `amends_outbox_relay`."""

ERROR_LIMIT = 500
"""The longest stored error, in characters."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitingEvent:
    """An undelivered event with its row id and the number of failed attempts."""

    number: int
    attempt_count: int
    event: Event


class RelayStore(Protocol):
    """The relay's statements in one open transaction. Every method blocks."""

    def can_deliver(self, holder: str) -> bool:
        """Return whether events are waiting and the lease is available. Read-only, because relays poll it."""
        ...

    def acquire_lease(self, holder: str, lease_s: float) -> bool:
        """Acquire or renew the lease. Return False if another relay holds it."""
        ...

    def release_lease(self, holder: str) -> None:
        """Release the lease so that another relay need not wait."""
        ...

    def next_events(self, without: Collection[str], limit: int, *, refused: bool) -> list[WaitingEvent]:
        """Return the oldest events, skipping the keys in `without`. Include keys with failures only if `refused`.

        PostgreSQL may show an event that a failover would lose. Only a commit that writes waits for the standby, so
        this also rewrites the lease if it finds any.
        """
        ...

    def delete_events(self, numbers: Collection[int]) -> None:
        """Delete events that were delivered."""
        ...

    def record_failure(self, number: int, error: str) -> None:
        """Record a failed attempt."""
        ...


class RelayDatabase(Protocol):
    """Runs the transactions of one relay without blocking the event loop."""

    @property
    def threaded(self) -> bool:
        """Whether the connections are sync and therefore not tied to an event loop."""
        ...

    async def run(self, work: Callable[[RelayStore], T]) -> T:
        """Run `work` in one transaction. Raises database errors, also if a synchronous standby may lack the commit."""
        ...

    def explain(self, problem: Exception) -> Exception:
        """Translate a missing-table error into an `OutboxUseError`. Return other errors unchanged."""
        ...

    def close(self) -> None:
        """Wait for the running transaction and release all resources."""
        ...


def wake_relays() -> None:
    """Tell this process's relays that events have committed."""
    for wake in tuple(commit_listeners):
        wake()


def storable_error(error: str) -> str:
    """Truncate an error. PostgreSQL rejects NUL and lone surrogates, so they are escaped."""
    return error.encode(errors="backslashreplace").decode().replace("\0", r"\x00")[:ERROR_LIMIT]

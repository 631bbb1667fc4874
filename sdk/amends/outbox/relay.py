"""The relay on SQLAlchemy sessions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends._storage.outbox.relay import DEFAULTS, BaseRelay
from amends.outbox.database import Database

if TYPE_CHECKING:
    from amends._client.client import SagaClient
    from amends._client.sync_client import SyncSagaClient
    from amends._storage.outbox.options import RelayOptions
    from amends._storage.outbox.publisher import Publisher
    from amends.outbox.database import Sessions


class Relay(BaseRelay):
    """Delivers outbox events at least once, in order for each key.

        async with Relay(sessions, publisher):  # on the event loop
            await server.serve()

        with Relay(sessions, publisher):  # in a thread, for a sync server
            server.wait_for_termination()

    Several processes may run a relay for one outbox. The lease holder delivers while the others poll. Leaving the block
    waits up to `publish_timeout` for events in flight, and the rest stay in the outbox. During a database or broker
    outage, the relay logs warnings to `amends.outbox` and retries. With a synchronous standby, it delivers an event
    only after the standby has it. A process that does nothing else can await `run()`.

    Args:
        sessions: An `async_sessionmaker` or `sessionmaker` for the participant's database.
        publisher: The destination. Close it after the relay stops.
        options: Timeouts and limits.
        client: An open client that delivers the starts of `start_saga`. A threaded relay needs a `SyncSagaClient`.

    Raises:
        OutboxUseError: The database is not PostgreSQL or SQLite.
    """

    def __init__(
        self,
        sessions: Sessions,
        publisher: Publisher | None = None,
        options: RelayOptions = DEFAULTS,
        *,
        client: SagaClient | SyncSagaClient | None = None,
    ) -> None:
        super().__init__(Database(sessions), publisher, options, client)

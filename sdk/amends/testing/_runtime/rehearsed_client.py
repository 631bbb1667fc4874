"""The client of a rehearsal: the SDK's own, over a channel that needs no network, with ids from the seed."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from amends._client.client import SagaClient
from amends._client.transport import Transport

if TYPE_CHECKING:
    from collections.abc import Callable

    import grpc.aio


TARGET = "rehearsal:7070"
PATIENCE = timedelta(hours=1)
"""How long it goes on asking while there is no coordinator, because one was killed."""


class RehearsedClient(SagaClient):
    """A `SagaClient` whose coordinator is a rehearsal's.

    Args:
        channel: to the coordinator.
        new_saga_id: makes the ids of sagas that are started without one.
    """

    def __init__(self, channel: grpc.aio.Channel, *, new_saga_id: Callable[[], str]) -> None:
        super().__init__(TARGET, unavailable_timeout=PATIENCE)
        self._handed, self._new_saga_id = channel, new_saga_id

    async def __aenter__(self) -> SagaClient:
        self._transport = Transport(TARGET, self._timeouts, channel=self._handed)
        return self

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
UNAVAILABLE_TIMEOUT = timedelta(hours=1)
"""How long the client retries while a killed coordinator is being replaced."""


class RehearsedClient(SagaClient):
    """A `SagaClient` with an in-process channel and seeded saga IDs."""

    def __init__(self, channel: grpc.aio.Channel, *, new_saga_id: Callable[[], str]) -> None:
        super().__init__(TARGET, unavailable_timeout=UNAVAILABLE_TIMEOUT)
        self._in_process_channel, self._new_saga_id = channel, new_saga_id

    async def __aenter__(self) -> SagaClient:
        self._transport = Transport(TARGET, self._timeouts, channel=self._in_process_channel)
        return self

"""Serves the read RPCs from a ledger alone. It joins no cluster, runs no saga and writes nothing."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from amends_coordinator.grpc_api.server import ApiServer
from amends_coordinator.ledger.factory import open_read_only
from amends_coordinator.node import Coordinator, api_settings
from amends_coordinator.ports.ledger import LedgerNameError
from amends_coordinator.security import Security

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from amends_coordinator.settings import Settings


@asynccontextmanager
async def serve_read_only(settings: Settings, unix_address: str) -> AsyncGenerator[None]:
    """Serve while the block runs. Other RPCs return UNIMPLEMENTED. Raises `LedgerError` or `CannotListenError`."""
    settings = settings.model_copy(update={"start_held": False, "participants_file": ""})  # both would write
    api = api_settings(settings, Security(settings))
    server = ApiServer(replace(api, unix_address=unix_address, read_only=True))
    coordinator = _coordinator(settings, server)

    try:
        try:
            await coordinator.start()  # Only `run` would claim sagas.
        except LedgerNameError as error:  # Responses show idempotency keys.
            await coordinator.abandon()
            coordinator = _coordinator(settings.model_copy(update={"ledger_name": error.name}), server)
            await coordinator.start()
        yield
    finally:
        await coordinator.stop(0)


def _coordinator(settings: Settings, server: ApiServer) -> Coordinator:
    url = settings.ledger_url
    key_file = settings.encryption_key_file
    ledger = open_read_only(url, schema=settings.ledger_schema, key_file=key_file, settings=settings.recorded())
    return Coordinator(settings, ledger=ledger, server=server)

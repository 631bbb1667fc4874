"""Serves the read RPCs from a ledger alone. It joins no cluster, runs no saga and writes nothing."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from amends_coordinator.grpc_api.server import ApiServer
from amends_coordinator.ledger.factory import open_read_only
from amends_coordinator.node import Coordinator, api_settings
from amends_coordinator.security import Security

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from amends_coordinator.settings import Settings


@asynccontextmanager
async def serve_read_only(settings: Settings, unix_address: str) -> AsyncGenerator[None]:
    """Serve while the block runs. Other RPCs return UNIMPLEMENTED. Raises `LedgerError` or `CannotListenError`."""
    settings = settings.model_copy(update={"start_held": False, "participants_file": ""})  # both would write
    ledger = open_read_only(settings.ledger_url, schema=settings.ledger_schema, key_file=settings.encryption_key_file)
    server = ApiServer(replace(api_settings(settings, Security(settings)), unix_address=unix_address, read_only=True))
    coordinator = Coordinator(settings, ledger=ledger, server=server)
    try:
        await coordinator.start()  # Only `run` would claim sagas.
        yield
    finally:
        await coordinator.stop(0)

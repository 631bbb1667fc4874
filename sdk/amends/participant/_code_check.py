"""Logs at start-up which unfinished sagas this code may be unable to finish or undo."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import grpc

from amends.errors import CredentialsError
from amends.v1.registry_service_pb2 import ListIncompatibilitiesRequest

if TYPE_CHECKING:
    from amends.v1.registry_service_pb2 import RegisterParticipantRequest
    from amends.v1.registry_service_pb2_grpc import RegistryServiceStub

log = logging.getLogger("amends.participant")

CHECK_TIMEOUT_S = 120.0


async def log_incompatibilities(registry: RegistryServiceStub, code: RegisterParticipantRequest) -> None:
    """Ask the coordinator once. A failure is logged, and never stops the participant."""
    request = ListIncompatibilitiesRequest(
        name=code.name, services=code.services, descriptors=code.descriptors, payload_classes=code.payload_classes
    )
    try:
        response = await registry.ListIncompatibilities(request, timeout=CHECK_TIMEOUT_S)
    except (grpc.aio.AioRpcError, CredentialsError) as error:
        cause = error.code().name if isinstance(error, grpc.aio.AioRpcError) else str(error)
        if cause != "UNIMPLEMENTED":  # an older coordinator
            log.warning("participant %s could not compare its code with the unfinished sagas: %s", code.name, cause)
        return
    for each in response.incompatibilities:
        log.warning("%s", each.description)

"""Builds start requests, and serializes them for the outbox."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

from amends._client.arguments import build_request, pack, saga_id_text
from amends._definition.payloads import to_repeatable
from amends._definition.saga import Saga
from amends.errors import DefinitionError
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_service_pb2 import StartSagaRequest

if TYPE_CHECKING:
    from collections.abc import Mapping


def start_request(
    saga: object, message: object, saga_id: object, labels: Mapping[str, str] | None, metadata: Mapping[str, str] | None
) -> StartSagaRequest:
    """Build the request that starts a `Saga` or a definition name."""
    if isinstance(saga, str):
        name = saga
        input_class = type(message)  # the coordinator checks the type
    elif isinstance(saga, Saga):
        name = saga.name
        input_class = saga.input_class
    else:
        raise DefinitionError(f"saga must be a Saga, got {type(saga).__name__}")

    payload = to_repeatable(
        input_class, message, f"the input of saga {name!r}", sends_descriptors=isinstance(saga, Saga)
    )
    return build_request(
        StartSagaRequest,
        saga_id=saga_id_text(saga_id),
        definition_name=name,
        input=pack(payload, "input"),
        labels=labels,
        metadata=metadata,
        # An encoded message may come from JSON.
        input_built=isinstance(saga, Saga) and saga.built_by is not None and isinstance(message, input_class),
    )


class StoredStart:
    """A start in the outbox: the request's length in 4 big-endian bytes, the request, then the definition, if any.

    The definition is stored because the relay may run in a process that has another version of the saga, or none.
    """

    def __init__(self, payload: bytes) -> None:
        request_end = 4 + int.from_bytes(payload[:4])
        self.request = StartSagaRequest.FromString(payload[4:request_end])
        self._definition = payload[request_end:]
        self.name = self.request.definition_name
        self.has_definition = bool(self._definition)

    @staticmethod
    def encode(saga: Saga[Any, Any] | str, request: StartSagaRequest) -> bytes:
        definition = b"" if isinstance(saga, str) else saga.definition().SerializeToString(deterministic=True)
        return request.ByteSize().to_bytes(4) + request.SerializeToString() + definition

    def definition(self) -> SagaDefinition:
        return SagaDefinition.FromString(self._definition)

    def fingerprint(self) -> str:
        return hashlib.sha256(self._definition).hexdigest()

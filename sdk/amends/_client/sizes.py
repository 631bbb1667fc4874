"""Refuses an input or a signal that is far beyond the coordinator's payload limit, before converting it."""

from typing import Any

import grpc

from amends._client.rpc.transport import TOO_LARGE, Transport
from amends._payloads import is_large
from amends.errors import InvalidRequestError
from amends.v1.saga_service_pb2 import GetReleaseRequest


async def require_fit(transport: Transport, payload_type: Any, value: object, what: str) -> None:
    """Raise `InvalidRequestError` if a value cannot fit. Only a large value costs a request."""
    if not is_large(payload_type, value):
        return

    # The limit is not cached, because an operator may raise it at any time.
    node = await transport.call(transport.sagas.GetRelease, GetReleaseRequest(), doing="reading the payload limit")
    limit_bytes = node.payload_limit_bytes
    if is_large(payload_type, value, limit_bytes):
        raise InvalidRequestError(
            f"{what} has more than {limit_bytes} bytes, which is the coordinator's AMENDS_PAYLOAD_LIMIT_BYTES",
            reason=TOO_LARGE,
            status_code=grpc.StatusCode.RESOURCE_EXHAUSTED,
            what_to_do="Pass large data by reference, such as a URL.",
        )

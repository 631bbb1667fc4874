"""Fetches the payloads that the coordinator left out of a large saga, so that callers always get whole sagas."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from google.protobuf import any_pb2

from amends.errors import InvalidRequestError
from amends.v1.saga_pb2 import OmittedPayload, Saga
from amends.v1.saga_service_pb2 import GetSagaPayloadRequest, GetSagaPayloadResponse

CONCURRENCY = 4


async def with_omitted_payloads(
    saga: Saga, fetch: Callable[[GetSagaPayloadRequest], Awaitable[GetSagaPayloadResponse]]
) -> Saga:
    """Replace each `OmittedPayload` in place. One stays if retention has removed its payload meanwhile."""
    calls = (payload for intent in saga.intents for payload in (intent.request, intent.response))
    omitted = [each for each in (saga.input, saga.output, *calls) if each.Is(OmittedPayload.DESCRIPTOR)]

    async def fill(payload: any_pb2.Any) -> None:
        placeholder = OmittedPayload.FromString(payload.value)
        request, chunks = GetSagaPayloadRequest(saga_id=saga.saga_id, name=placeholder.name), list[bytes]()
        with suppress(InvalidRequestError):
            while not chunks or request.offset:
                response = await fetch(request)
                chunks.append(response.payload.value or response.chunk)
                request.offset = response.next_offset
            payload.type_url, payload.value = placeholder.type_url, b"".join(chunks)

    for start in range(0, len(omitted), CONCURRENCY):
        await asyncio.gather(*map(fill, omitted[start : start + CONCURRENCY]))
    return saga

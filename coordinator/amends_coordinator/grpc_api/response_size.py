"""Keeps responses within what their client accepts, which is 4 MiB for a default gRPC client.

A response that is too large has payloads replaced by `OmittedPayload`, and `GetSagaPayload` returns them one at a time.
A client with a higher receive limit states it in `amends-max-response-bytes` metadata. The first release's SDK
accepts more without saying so, so a ledger that was upgraded from that release defaults to whole responses.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, TypeVar

from amends.v1 import saga_pb2, saga_service_pb2
from amends_coordinator.definitions.errors import quote
from amends_coordinator.grpc_api.validation import Checks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    import grpc
    from google.protobuf.any_pb2 import Any as AnyMessage
    from google.protobuf.message import Message

    from amends_coordinator.ports.ledger import Ledger

LIMIT_KEY = "amends-max-response-bytes"
DEFAULT_LIMIT_BYTES = 4 << 20
WHOLE_BYTES = 2**31 - 1  # the largest protobuf message
CHUNK_BYTES = 3 << 20
DEFINITION_LIMIT_BYTES = 3_000_000  # without descriptors; still fits as the last item of a 1 MiB page
SMALL_PAYLOAD_BYTES = 512  # a placeholder would save next to nothing

M = TypeVar("M", bound="Message")


def unstated_limit_bytes(configured_bytes: int | None, ledger: Ledger) -> int:
    """Return the limit for a client that states none. The ledger must be open."""
    return configured_bytes or (WHOLE_BYTES if ledger.keeps_whole_responses else DEFAULT_LIMIT_BYTES)


def serialize_response(
    response: Message,
    context: grpc.aio.ServicerContext[Any, Any],
    unstated_limit: Callable[[], int] = lambda: DEFAULT_LIMIT_BYTES,
) -> bytes:
    """Serialize a response, shrinking it in place if the client could not read it."""
    data = response.SerializeToString()
    if len(data) <= DEFAULT_LIMIT_BYTES:
        return data
    stated = (str(value) for key, value in context.invocation_metadata() or () if key == LIMIT_KEY)
    limits = [int(text) for text in stated if re.fullmatch(r"[0-9]{1,19}", text)]
    limit_bytes = max(DEFAULT_LIMIT_BYTES, *limits) if limits else unstated_limit()
    if len(data) <= limit_bytes:
        return data
    excess = len(data) - limit_bytes
    for field, value in response.ListFields():
        if field.name in {"saga", "sagas"}:
            _shrink_sagas([value] if field.name == "saga" else value, excess, limit_bytes)
        elif field.name in {"participant", "participants"}:  # `fitting_page` leaves an oversized one alone on its page
            _drop_items((value if field.name == "participant" else value[0]).instances, -1, excess)
        elif field.name == "groups":
            _drop_items(value, -1, excess)
        elif field.name == "definition":
            value.ClearField("descriptors")
    return response.SerializeToString()


def fitting_page(messages: Iterable[M]) -> list[M]:
    """Take the leading messages that fit in one response, and at least one."""
    page: list[M] = []
    size = 0
    for message in messages:
        size += message.ByteSize()
        if page and size > CHUNK_BYTES:
            break
        page.append(message)
    return page


def payload_response(
    saga: saga_pb2.Saga, request: saga_service_pb2.GetSagaPayloadRequest
) -> saga_service_pb2.GetSagaPayloadResponse:
    """Return the requested payload whole if it fits, otherwise one chunk of it."""
    checks, payloads = Checks(), _payloads(saga)
    if request.name not in payloads:
        checks.fault("name", f"the saga has no payload {quote(request.name)}; it has {', '.join(payloads) or 'none'}")
    elif not (size := len(payloads[request.name].value)) >= request.offset >= 0:
        checks.fault("offset", f"must be from 0 to {size}, got {request.offset}")
    checks.raise_if_any()
    data, end = payloads[request.name].value, request.offset + CHUNK_BYTES
    if not request.offset and len(data) <= CHUNK_BYTES:
        return saga_service_pb2.GetSagaPayloadResponse(payload=payloads[request.name])
    return saga_service_pb2.GetSagaPayloadResponse(
        chunk=data[request.offset : end], next_offset=end if end < len(data) else 0
    )


def _payloads(saga: saga_pb2.Saga) -> dict[str, AnyMessage]:
    found = {"input": saga.input, "output": saga.output}
    for intent in saga.intents:
        call = intent.idempotency_key.partition("/")[2]
        found |= {f"{call}/request": intent.request, f"{call}/response": intent.response}
    return {name: payload for name, payload in found.items() if payload.type_url}


def _shrink_sagas(sagas: Sequence[saga_pb2.Saga], excess: int, limit_bytes: int) -> None:
    sized = [(name, payload, len(payload.value)) for saga in sagas for name, payload in _payloads(saga).items()]
    # What can never fit goes first. Inputs and then outputs go last, because programs depend on them.
    sized.sort(key=lambda item: (item[2] < limit_bytes, item[0] == "output", item[0] == "input", -item[2]))
    for name, payload, size in sized:
        if excess > 0 and size > SMALL_PAYLOAD_BYTES:
            excess -= payload.ByteSize()
            payload.Pack(saga_pb2.OmittedPayload(name=name, type_url=payload.type_url, size_bytes=size))
            excess += payload.ByteSize()
    if excess > 0:  # 8 more bytes hold the count
        sagas[0].omitted_dead_letter_count = _drop_items(sagas[0].dead_letters, 0, excess + 8)


def _drop_items(items: Any, index: int, excess: int) -> int:  # Any: a repeated field of any message type
    """Remove items from one end until `excess` bytes are saved, and return how many were removed."""
    count = len(items)
    while items and excess > 0:
        excess -= items.pop(index).ByteSize()
    return count - len(items)

"""Serves an inventory handler, and calls it as a plain gRPC client does."""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc
import pytest
from google.rpc import status_pb2
from grpc_health.v1 import health_pb2

from amends import ParticipantServer
from shop.inventory.v1.inventory_pb2 import ReserveRequest
from shop.inventory.v1.inventory_pb2_grpc import InventoryServiceServicer
from tests.support.participant.calls import (
    NO_COORDINATOR,
    RESERVE,
    Behaviour,
    Inventory,
    PlainBehaviour,
    SyncInventory,
    as_step,
)


@dataclass(frozen=True, slots=True)
class Answer:
    code: grpc.StatusCode
    text: str
    trailers: Mapping[str, str | bytes]
    response: bytes = b""

    def details(self) -> status_pb2.Status:
        """The status in the trailers."""
        sent = self.trailers["grpc-status-details-bin"]
        assert isinstance(sent, bytes)
        return status_pb2.Status.FromString(sent)


@asynccontextmanager
async def serving(behaviour: Behaviour, *, capacity: int = 0) -> AsyncGenerator[grpc.aio.Channel]:
    async with serving_servicer(Inventory(behaviour), capacity=capacity) as channel:
        yield channel


@asynccontextmanager
async def serving_servicer(
    servicer: InventoryServiceServicer, *, capacity: int = 0, threads: int = 16
) -> AsyncGenerator[grpc.aio.Channel]:
    server = ParticipantServer(
        "inventory", coordinator=NO_COORDINATOR, capacity=capacity, stop_grace_s=0, threads=threads
    )
    server.add(servicer)
    async with server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        await channel.channel_ready()  # keeps connection time out of short deadlines
        yield channel


async def reserve(
    channel: grpc.aio.Channel,
    metadata: tuple[tuple[str, str], ...],
    *,
    timeout_s: float | None = 10,
    sku: str = "sku-1",
) -> Answer:
    """Calls with bytes, as the coordinator does."""
    method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/{RESERVE}")
    call = method(ReserveRequest(sku=sku).SerializeToString(), metadata=metadata, timeout=timeout_s)
    try:
        response = await call
    except grpc.aio.AioRpcError as error:
        return Answer(error.code(), error.details() or "", dict(_pairs(error.trailing_metadata())))
    return Answer(grpc.StatusCode.OK, "", dict(_pairs(await call.trailing_metadata())), response)


async def answer_of(behaviour: Behaviour, metadata: tuple[tuple[str, str], ...] | None = None) -> Answer:
    """Call a handler once and return its reply."""
    async with serving(behaviour) as channel:
        return await reserve(channel, as_step() if metadata is None else metadata)


def _pairs(metadata: grpc.aio.Metadata | None) -> list[tuple[str, str | bytes]]:
    return [(key, value) for key, value in metadata or ()]


async def health_of(channel: grpc.aio.Channel, service: str) -> str:
    """Return a service's health status."""
    check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/grpc.health.v1.Health/Check")
    answer = await check(health_pb2.HealthCheckRequest(service=service).SerializeToString(), timeout=10)
    status = health_pb2.HealthCheckResponse.FromString(answer).status
    return str(health_pb2.HealthCheckResponse.ServingStatus.Name(status))


OK = grpc.StatusCode.OK
ABORTED = grpc.StatusCode.ABORTED
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
LONG_S = 10


async def answer_of_plain(behaviour: PlainBehaviour) -> Answer:
    """Call a sync handler once and return its reply."""
    async with serving_servicer(SyncInventory(behaviour)) as channel:
        return await reserve(channel, as_step(traceparent=TRACEPARENT))


async def given_up(call: asyncio.Task[Answer]) -> None:
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call

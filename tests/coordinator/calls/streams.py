"""A participant that echoes or holds its calls, and an open call stream to it."""

import asyncio
import socket
from contextlib import asynccontextmanager

from amends.participant import ParticipantServer
from shop.inventory.v1.inventory_pb2 import ReserveRequest, ReserveResponse
from tests.support.participant.calls import Inventory
from tests.support.participant.transports import calling, until_streamed
from tests.support.waiting import eventually


class Handler:
    """Echoes the SKU and repeats it `quantity` times. A SKU that starts with "hold" waits for `release`."""

    def __init__(self):
        self.started = []
        self.cancelled = []
        self.headers = []
        self.release = asyncio.Event()

    async def __call__(self, request, context):
        self.started.append(request.sku)
        self.headers.append([(pair.key, pair.value) for pair in context.invocation_metadata()])
        if request.sku.startswith("hold"):
            try:
                await self.release.wait()
            except asyncio.CancelledError:
                self.cancelled.append(request.sku)
                raise
        return ReserveResponse(reservation_id=request.sku * (request.quantity or 1))

    async def reached(self, name):
        await eventually(lambda: name in self.started, what=f"{name} reaches the handler")


def sku(name, quantity=0):
    return {"key": name[:20], "request": ReserveRequest(sku=name, quantity=quantity).SerializeToString()}


@asynccontextmanager
async def participant(handler, **options):
    with socket.socket() as absent:
        absent.bind(("127.0.0.1", 0))
        coordinator = f"127.0.0.1:{absent.getsockname()[1]}"
        server = ParticipantServer("bank", coordinator=coordinator, **{"stop_grace_s": 0, **options})
        server.add(Inventory(handler))
        async with server:
            yield server


@asynccontextmanager
async def streaming(frames, *, limit=1 << 20, **options):
    handler = Handler()
    async with (
        participant(handler, **options) as server,
        calling(server.address, server.instance_id, payload_limit_bytes=limit) as call,
    ):
        await until_streamed(call, frames)
        yield call, handler, server

"""Serves a step named `hold`, and calls it as a coordinator would."""

from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc
from google.protobuf.message_factory import GetMessageClass

from amends import ParticipantServer
from amends._payloads import to_message
from tests.support.barrier.participant import NO_COORDINATOR, Step

STEP = Step(saga_id="s-1")


@dataclass
class Seat:
    seat: str


@dataclass
class Held:
    number: int
    note: str | None = None


@asynccontextmanager
async def process(service, request, instance=None):
    """Serve with empty memory. Yields a function that makes the call of one direction and returns its status."""
    message = to_message(type(request), request, "the request")
    server = ParticipantServer("seats", coordinator=NO_COORDINATOR, stop_grace_s=0)
    server.add(instance or service)
    async with server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:

        async def call(direction, step=STEP):
            rpc = "Hold" if direction == "action" else "CompensateHold"
            request_class = GetMessageClass(service.descriptor.methods_by_name[rpc].input_type)
            sent = message if direction == "action" else request_class(action_request=message)
            try:
                await channel.unary_unary(f"/{service.name}/{rpc}")(
                    sent.SerializeToString(), metadata=step.metadata(direction), timeout=20
                )
            except grpc.aio.AioRpcError as error:
                return f"{error.code().name} {error.details()}"
            return "OK"

        yield call

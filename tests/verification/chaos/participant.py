"""Serves one participant of the generated sagas as a process. Its first restart is also its upgrade to the barrier."""

import asyncio
import random
import sys
import time
from pathlib import Path

import grpc

from amends import ParticipantServer, StepInterceptor
from amends._steps.servers.local_calls import UnaryContext
from amends.v1.registry_service_pb2_grpc import RegistryServiceStub
from scripted.v1 import scripted_pb2_grpc
from tests.support.generated.actors import until_answered
from tests.support.generated.functions.syntax import has_flaw, loses_reply
from tests.support.generated.options import RESETS_HEADER
from tests.support.generated.participants import Database
from tests.support.generated.scenario import STATIC
from tests.support.generated.services import registration_of, services_of
from tests.verification.chaos.transfers import BANK, Bank

MAX_DELAY_S = 0.2
"""The delay before and after each commit. It keeps calls in flight for the faults to hit."""
SLOW_S = 3
"""A slow step of a saga function outlasts the polling interval of its client, so an abort can arrive during it."""


class Network(grpc.aio.ServerInterceptor):
    """Delays calls, and replaces the responses that the saga's metadata or a step's flaw selects with an error.

    It appends one byte to the file `streamed` for each call that arrives on a call stream.
    """

    def __init__(self, data):
        self._streamed = (data / "streamed").open("ab", buffering=0)

    async def intercept_service(self, continuation, handler_call_details):
        handler = await continuation(handler_call_details)
        if handler is None or handler.unary_unary is None:
            return handler
        headers = dict(iter(handler_call_details.invocation_metadata))
        step, direction, attempt = (headers.get(f"amends-{name}", "") for name in ("step", "direction", "attempt"))
        is_named = f"{step.partition('.')[0]}/{direction}/{attempt}" in headers.get(RESETS_HEADER, "").split()
        is_reset = is_named or loses_reply(headers.get("amends-saga-id", ""), step, direction, int(attempt or 0))

        async def delayed(request, context):
            if isinstance(context, UnaryContext):
                self._streamed.write(b".")
            if direction == "action" and has_flaw(step, "slow"):
                await asyncio.sleep(SLOW_S)

            await asyncio.sleep(random.uniform(0, MAX_DELAY_S))
            response = await handler.unary_unary(request, context)
            await asyncio.sleep(random.uniform(0, MAX_DELAY_S))
            if is_reset:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the connection was reset")
            return response

        return grpc.unary_unary_rpc_method_handler(delayed, handler.request_deserializer, handler.response_serializer)


async def serve(name, coordinators, port, path):
    is_restart = Path(path).exists()  # noqa: ASYNC240 - nothing else runs yet
    database = Database(name, time.time, path)
    database.upgraded = is_restart
    network = Network(Path(path).parent)
    if name == STATIC:
        await serve_static(name, coordinators, port, database, network, is_restart=is_restart)
    else:
        await serve_registered(name, coordinators, port, database, network)


async def serve_static(name, coordinators, port, database, network, *, is_restart):
    """Serve on a plain gRPC server. An operator adds it once, and a restart keeps its port."""
    servicers = services_of(database)
    server = grpc.aio.server(interceptors=[network, StepInterceptor(name)])
    for servicer in servicers:
        getattr(scripted_pb2_grpc, f"add_{type(servicer).__base__.__name__}_to_server")(servicer, server)
    request = registration_of(name, servicers)
    request.connection.target = f"127.0.0.1:{server.add_insecure_port(f'127.0.0.1:{port}')}"
    await server.start()
    if not is_restart:
        async with grpc.aio.insecure_channel(coordinators.partition(",")[0]) as channel:
            await until_answered(lambda: RegistryServiceStub(channel).RegisterParticipant, request)
    print(f"listening on {request.connection.target}", flush=True)  # noqa: T201 - the parent waits for this line
    await server.wait_for_termination()


async def serve_registered(name, coordinators, port, database, network):
    server = ParticipantServer(name, coordinator=coordinators, port=int(port), interceptors=[network])
    for service in services_of(database):
        server.add(service)
    if name == BANK:
        server.add(Bank(database).service)
    await server.start()
    print(f"listening on {server.address}", flush=True)  # noqa: T201 - the parent waits for this line
    await server.serve()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))

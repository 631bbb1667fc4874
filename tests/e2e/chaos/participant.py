"""A barrier participant that inserts one row per effect, so that a repeated effect shows as two rows."""

import asyncio
import random
import sys
from pathlib import Path

import grpc
from sqlalchemy import Column, Integer, MetaData, String, Table

from amends import ParticipantServer, Rejected, barrier, current_step
from hosting.database import open_database
from timeline.v1.timeline_pb2 import DoResponse, UndoResponse
from timeline.v1.timeline_pb2_grpc import BarrierServiceServicer

MAX_DELAY_S = 0.2
"""The delay before and after each commit. It keeps calls in flight for the faults to hit."""

TABLES = MetaData()
effect = Table("effect", TABLES, Column("saga_id", String), Column("step", String), Column("change", Integer))


class Effects(BarrierServiceServicer):
    """`Do` rejects the step that its request names."""

    def __init__(self, sessions):
        self._sessions = sessions

    def Do(self, request, context):
        return self._apply(1, DoResponse(), reject=request.name == current_step().step)

    def Undo(self, request, context):
        return self._apply(-1, UndoResponse())

    def Find(self, request, context):
        return barrier.lookup(self._sessions, DoResponse)

    def _apply(self, change, response, *, reject=False):
        call = current_step()
        with barrier.transaction(self._sessions) as session:
            if reject:
                raise Rejected("the saga asked for this rejection", reason="AS_REQUESTED")
            session.execute(effect.insert().values(saga_id=call.saga_id, step=call.step, change=change))
            return response


class Latency(grpc.aio.ServerInterceptor):
    async def intercept_service(self, continuation, handler_call_details):
        handler = await continuation(handler_call_details)
        if handler is None or handler.unary_unary is None:
            return handler

        async def delayed(request, context):
            await asyncio.sleep(random.uniform(0, MAX_DELAY_S))
            response = await handler.unary_unary(request, context)
            await asyncio.sleep(random.uniform(0, MAX_DELAY_S))
            return response

        return grpc.unary_unary_rpc_method_handler(delayed, handler.request_deserializer, handler.response_serializer)


async def serve(name, coordinators, port, database):
    server = ParticipantServer(name, coordinator=coordinators, port=int(port), interceptors=[Latency()])
    server.add(Effects(open_database(Path(database), TABLES).plain_sessions))
    await server.start()
    print(f"listening on {server.address}", flush=True)  # noqa: T201 - the parent waits for this line
    await server.serve()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))

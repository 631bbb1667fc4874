"""Serves the functions of a `Service(barrier=...)`. Nothing here inspects them."""

from __future__ import annotations

import asyncio
import inspect
from functools import partial
from importlib import import_module
from operator import attrgetter
from types import NoneType
from typing import TYPE_CHECKING, Any

import grpc

from amends._definition.functions import BarrierDatabase, check_barrier
from amends._definition.payloads import codec_of
from amends.participant._dispatch.concurrency import run_sync
from amends.participant._dispatch.stored_responses import around, completed, fail, lacks_response, served_step
from amends.participant._guards import ActionReader, Decided, UndecidedError
from amends.participant.errors import InvalidParticipantError

if TYPE_CHECKING:
    from amends._definition.functions import FunctionStep, Service
    from amends.participant._dispatch.handler_contexts import HandlerContext
    from amends.participant._dispatch.stored_responses import AsyncBehaviour, Behaviour


def declared_barrier(service: Service, instance: object) -> DeclaredBarrier | None:
    """Return what a service declares, itself or through the instance that has its steps."""
    if service.barrier_attribute is None:
        return None if service.barrier is None else DeclaredBarrier(service.name, service.barrier)
    what = f"the barrier_attribute {service.barrier_attribute!r} of {service.name}"
    if instance is None:
        raise InvalidParticipantError(f"{what} needs steps that are methods: pass barrier= instead")
    try:
        database = attrgetter(service.barrier_attribute)(instance)
    except AttributeError as error:
        raise InvalidParticipantError(f"{what} is missing: {error}") from error
    check_barrier(what, database)
    return DeclaredBarrier(service.name, database)


class DeclaredBarrier:
    """Wraps the handlers of one service. `database` is the value of its `barrier=`."""

    def __init__(self, service: str, database: object) -> None:
        self._service, self._database = service, database
        self.has_database = database is not False
        # A function that makes sessions may not work before the first call.
        self._is_async = not (inspect.isroutine(database) or self._reader(threaded=True).threaded)

    def _reader(self, *, threaded: bool) -> ActionReader:
        if not self.has_database:
            return ActionReader(None, threaded, lambda: asyncio.sleep(0, False), lambda: "no database", self._service)
        # Each of these packages needs an extra and imports this one, so it is loaded by name.
        blocks = "amends.django._blocks" if isinstance(self._database, BarrierDatabase) else "amends.barrier.blocks"
        reader: ActionReader = import_module(blocks).declared_reader(self._database, threaded=threaded)
        return reader._replace(declared_by=self._service)

    def enforced(self, behaviour: Behaviour) -> Behaviour:
        """Let a handler open its barrier only in the declared database."""
        return around(behaviour, partial(self._declare, not inspect.iscoroutinefunction(behaviour)))

    async def _declare(self, threaded: bool, behaviour: AsyncBehaviour, request: Any, context: HandlerContext) -> Any:
        if (step := served_step()) is not None:
            step.state.action_reader = self._reader(threaded=threaded)
        return await behaviour(request, context)

    def compensation(self, step: FunctionStep[Any, Any], behaviour: Behaviour) -> Behaviour:
        """Read the stored response before the call. It also holds the request, if validators have built that."""
        codec = codec_of(step.request)
        if not self.has_database or (step.response is NoneType and not (codec and codec.completes)):
            return behaviour
        threaded = not inspect.iscoroutinefunction(behaviour)
        if threaded and self._is_async:
            raise self._cannot_read(step.name)
        return around(behaviour, partial(self._compensate, threaded))

    def _cannot_read(self, step: str) -> InvalidParticipantError:
        return InvalidParticipantError(
            f"the compensation of {step} is sync, so it cannot read the async_sessionmaker that {self._service} "
            "declares: make it `async def`, or pass a sessionmaker as barrier=, which serves both kinds"
        )

    async def _compensate(self, threaded: bool, behaviour: AsyncBehaviour, both: Any, context: HandlerContext) -> Any:
        step = served_step()
        if step is None or not lacks_response(step, both):
            return await behaviour(both, context)
        state, reader = step.state, step.state.action_reader
        assert reader is not None
        if threaded and not reader.threaded:
            raise self._cannot_read(step.step)
        read: Any = reader.read()
        try:
            never_ran = await (read if reader.threaded == threaded else asyncio.to_thread(run_sync, read))
        except UndecidedError as error:
            return fail(context, grpc.StatusCode.ABORTED, str(error))
        state.restarts_with_action = never_ran  # Two factories with one URL can still differ, as in their schema.
        try:
            return await behaviour(both if state.stored_action is None else completed(both, step), context)
        except Decided:
            if state.guard is not None:
                raise
        text = f"the barrier of step {step.step} has a response that the barrier= of {self._service} lacks: correct it"
        return fail(context, grpc.StatusCode.INTERNAL, text)

"""Blocking wrappers of the async client. They hold no saga logic."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack, cast, overload
from uuid import UUID

from amends._channel import AnyCredentials
from amends._client.client import In, Out, SagaClient
from amends._client.effect import SagaEffect, U
from amends._client.handle import SagaHandle
from amends._client.loop_thread import CHANNELS, LoopThread, process_loop
from amends._client.open_saga import OpenSaga
from amends._client.step_requests import (
    ActionOptions,
    CallOptions,
    DeferredStep,
    EffectOptions,
    MethodOrCall,
    Req,
    Res,
    SagaReferences,
    Undo,
    bound_call,
)
from amends._client.transport import Transport
from amends._definition.methods import Call, MethodLike
from amends._definition.saga import Saga
from amends.errors import ClientClosedError
from amends.results import Committed, Compensated, CompensationFailed
from amends.v1 import saga_pb2

P = ParamSpec("P")
T = TypeVar("T")


class _PerProcessClient(SagaClient):
    """Opens a transport in each process that uses it. It runs only on that process's loop."""

    closed = False
    _pid = 0

    @property
    def connected(self) -> bool:
        return self._pid == os.getpid()

    def _connection(self) -> Transport:
        if self.closed:
            raise ClientClosedError("this SyncSagaClient is closed")
        if not self.connected:
            self._pid = os.getpid()
            self._connect()
            CHANNELS.add(super()._connection().failover)
        return super()._connection()


def _blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Derive a blocking method from a method of `self._async`, with the same arguments and documentation."""

    @wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return process_loop().run(lambda: method(self._async, *args, **kwargs))

    return call


def _iterating(method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> Callable[Concatenate[Any, P], Iterator[T]]:
    @wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        loop = process_loop()
        return loop.iterate(loop.call(lambda: method(self._async, *args, **kwargs)))

    return call


def _opening(
    method: Callable[Concatenate[Any, P], OpenSaga],
) -> Callable[Concatenate[Any, P], AbstractContextManager[SyncOpenSaga, None]]:
    @wraps(method)
    @contextmanager
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Generator[SyncOpenSaga]:
        loop = process_loop()
        with loop.enter(loop.call(lambda: method(self._async, *args, **kwargs))) as saga:
            yield SyncOpenSaga(loop, saga)

    return cast("Callable[..., AbstractContextManager[SyncOpenSaga, None]]", call)


class SyncSagaClient:
    """A blocking `SagaClient` with the same arguments, methods and errors.

        sagas = SyncSagaClient("localhost:7070")
        outcome = sagas.run(order, PlaceOrder(sku="x"), saga_id="order-1042")

    Create one client, for example at import time, and share it between threads. Each process connects on first use, so
    the client also works in the workers of a pre-forking server. Closing it is optional.
    """

    def __init__(
        self,
        target: str,
        *,
        credentials: AnyCredentials = None,
        options: Sequence[tuple[str, Any]] = (),
        call_timeout: timedelta = timedelta(seconds=10),
        unavailable_timeout: timedelta | None = None,
    ) -> None:
        self.target = target
        self._async = _PerProcessClient(
            target,
            credentials=credentials,
            options=options,
            call_timeout=call_timeout,
            unavailable_timeout=unavailable_timeout,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.close()

    def close(self) -> None:
        """Close this process's connection. Calls in other threads raise `ClientClosedError`."""
        self._async.closed = True
        if self._async.connected:
            process_loop().run(self._async.close)

    def start(
        self,
        saga: Saga[In, Out] | str,
        input: In,  # noqa: A002 - matches `Saga.input`
        *,
        saga_id: str | UUID | None = None,
        labels: Mapping[str, str] | None = None,
        metadata: Mapping[str, str] | None = None,
        output: type[Out] | None = None,
    ) -> SyncSagaHandle[Out]:
        """See `SagaClient.start`."""
        return SyncSagaHandle(
            process_loop().run(
                lambda: self._async.start(saga, input, saga_id=saga_id, labels=labels, metadata=metadata, output=output)
            )
        )

    def run(
        self,
        saga: Saga[In, Out] | str,
        input: In,  # noqa: A002 - matches `Saga.input`
        *,
        saga_id: str | UUID | None = None,
        labels: Mapping[str, str] | None = None,
        metadata: Mapping[str, str] | None = None,
        timeout: timedelta | None = None,
        output: type[Out] | None = None,
    ) -> Committed[Out] | Compensated | CompensationFailed:
        """See `SagaClient.run`."""
        return process_loop().run(
            lambda: self._async.run(
                saga, input, saga_id=saga_id, labels=labels, metadata=metadata, timeout=timeout, output=output
            )
        )

    def handle(
        self, saga: Saga[Any, Out] | str, saga_id: str | UUID, *, output: type[Out] | None = None
    ) -> SyncSagaHandle[Out]:
        """See `SagaClient.handle`."""
        return SyncSagaHandle(self._async.handle(saga, saga_id, output=output))

    open = _opening(SagaClient.open)
    get = _blocking(SagaClient.get)
    abort = _blocking(SagaClient.abort)
    signal = _blocking(SagaClient.signal)
    start_stored = _blocking(SagaClient.start_stored)
    watch = _iterating(SagaClient.watch)
    list = _iterating(SagaClient.list)


class SyncSagaHandle(Generic[Out]):
    """A blocking `SagaHandle`."""

    def __init__(self, handle: SagaHandle[Out]) -> None:
        self.saga_id, self._async = handle.saga_id, handle

    def __repr__(self) -> str:
        return repr(self._async)

    def wait(self, timeout: timedelta | None = None) -> Committed[Out] | Compensated | CompensationFailed:
        """See `SagaHandle.wait`."""
        return process_loop().run(lambda: self._async.wait(timeout))

    def result(self, timeout: timedelta | None = None) -> Out:
        """See `SagaHandle.result`."""
        return process_loop().run(lambda: self._async.result(timeout))

    def end(self, saga: saga_pb2.Saga) -> Committed[Out] | Compensated | CompensationFailed:
        """See `SagaHandle.end`."""
        return self._async.end(saga)

    get = _blocking(SagaHandle[Any].get)
    abort = _blocking(SagaHandle[Any].abort)
    signal = _blocking(SagaHandle[Any].signal)
    watch = _iterating(SagaHandle[Any].watch)


class SyncOpenSaga(SagaReferences):
    """A blocking `OpenSaga`. Several threads may use it at once. Its heartbeat continues while they block."""

    def __init__(self, loop: LoopThread, saga: OpenSaga) -> None:
        super().__init__(saga._scope)  # noqa: SLF001 - both classes share the references
        self.saga_id, self._loop, self._async = saga.saga_id, loop, saga

    def __repr__(self) -> str:
        return repr(self._async)

    @property
    def outcome(self) -> Committed[None] | Compensated | CompensationFailed | None:
        """See `OpenSaga`."""
        return self._async.outcome

    def call(
        self,
        name: str,
        method: MethodLike[Req, Res],
        request: Req,
        *,
        undo: Undo[Res] | None = None,
        lookup: MethodOrCall[Any, Res] | None = None,
        **options: Unpack[CallOptions],
    ) -> Res:
        """See `OpenSaga.call`."""
        return self._loop.run(lambda: self._async.call(name, method, request, undo=undo, lookup=lookup, **options))

    def effect(
        self, name: str, *, undo: MethodOrCall[U, Any], **options: Unpack[EffectOptions]
    ) -> AbstractContextManager[SagaEffect[U]]:
        """See `OpenSaga.effect`. The timeout cannot interrupt blocking code, so pass `effect.remaining` to your I/O."""
        # `OpenSaga.effect` only adds the cancellation, which needs a task.
        announced = self._async._announced  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        return self._loop.enter(announced(name, undo, options))

    @overload
    def on_compensated(
        self, name: str, method: MethodLike[Req, Any], request: Req, **options: Unpack[ActionOptions]
    ) -> None: ...
    @overload
    def on_compensated(self, name: str, method: Call[Any, Any], **options: Unpack[ActionOptions]) -> None: ...
    def on_compensated(
        self, name: str, method: MethodOrCall[Any, Any], request: object = None, **options: Unpack[ActionOptions]
    ) -> None:
        """See `OpenSaga.on_compensated`."""
        self._loop.run(lambda: self._async.on_compensated(name, bound_call(name, method, request), **options))

    @overload
    def commit(self, *, pivot: DeferredStep[Res], then: Iterable[DeferredStep[Any]] = ()) -> Res: ...
    @overload
    def commit(self, *, pivot: None = None, then: Iterable[DeferredStep[Any]] = ()) -> None: ...
    def commit(self, *, pivot: DeferredStep[Any] | None = None, then: Iterable[DeferredStep[Any]] = ()) -> Any:
        """See `OpenSaga.commit`."""
        steps = tuple(then)  # a generator may block, so it must not run on the loop
        return self._loop.run(lambda: self._async.commit(pivot=pivot, then=steps))

    def abort(self, reason: str = "") -> Compensated | CompensationFailed:
        """See `OpenSaga.abort`."""
        return self._loop.run(lambda: self._async.abort(reason))

    def keep(self, *names: str) -> None:
        """See `OpenSaga.keep`."""
        self._loop.call(lambda: self._async.keep(*names))

    def detach(self) -> None:
        """See `OpenSaga.detach`."""
        self._loop.call(self._async.detach)

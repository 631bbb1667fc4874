"""Blocking wrappers of the async client. They hold no saga logic."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, cast, overload
from uuid import UUID

from amends._client.client import In, Out, SagaClient
from amends._client.django_transactions import refuse_sqlite_transaction
from amends._client.handle import SagaHandle
from amends._client.loop_thread import CHANNELS, Runner, process_loop
from amends._client.sync_sagas import Driven, SyncAttachedSaga, SyncOpenSaga
from amends._client.transport import Transport
from amends._connection.channel import AnyCredentials
from amends._connection.poller import hide_spurious_wakeups
from amends._definition.saga import Saga
from amends._definition.steps import Step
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


def _entering(
    method: Callable[Concatenate[Any, P], Driven], blocking: Callable[[Runner, Driven], T]
) -> Callable[Concatenate[Any, P], AbstractContextManager[T, None]]:
    @wraps(method)
    @contextmanager
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Generator[T]:
        refuse_sqlite_transaction()
        loop = process_loop()
        saga = loop.call(lambda: method(self._async, *args, **kwargs))
        with loop.enter(saga):
            yield blocking(loop, saga)

    return cast("Callable[..., AbstractContextManager[T, None]]", call)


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
        hide_spurious_wakeups()
        self.target = target
        self._async: SagaClient = _PerProcessClient(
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
        assert isinstance(self._async, _PerProcessClient)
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
        wait_timeout: timedelta | None = None,
        output: type[Out] | None = None,
        timeout: timedelta | None = None,
    ) -> Committed[Out] | Compensated | CompensationFailed:
        """See `SagaClient.run`."""
        refuse_sqlite_transaction()
        return process_loop().run(
            lambda: self._async.run(
                saga,
                input,
                saga_id=saga_id,
                labels=labels,
                metadata=metadata,
                wait_timeout=wait_timeout,
                output=output,
                timeout=timeout,
            )
        )

    def handle(
        self, saga: Saga[Any, Out] | str, saga_id: str | UUID, *, output: type[Out] | None = None
    ) -> SyncSagaHandle[Out]:
        """See `SagaClient.handle`."""
        return SyncSagaHandle(self._async.handle(saga, saga_id, output=output))

    open = _entering(SagaClient.open, SyncOpenSaga)
    attach = _entering(SagaClient.attach, SyncAttachedSaga)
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
        refuse_sqlite_transaction()
        return process_loop().run(lambda: self._async.wait(timeout))

    def result(self, timeout: timedelta | None = None) -> Out:
        """See `SagaHandle.result`."""
        refuse_sqlite_transaction()
        return process_loop().run(lambda: self._async.result(timeout))

    @overload
    def step_response(self, step: Step[Any, T], *, timeout: timedelta | None = None) -> T: ...
    @overload
    def step_response(self, step: str, response: type[T], *, timeout: timedelta | None = None) -> T: ...
    @overload
    def step_response(self, step: str, *, timeout: timedelta | None = None) -> Any: ...
    def step_response(self, step: Any, response: Any = None, *, timeout: timedelta | None = None) -> Any:
        """See `SagaHandle.step_response`."""
        refuse_sqlite_transaction()
        return process_loop().run(lambda: self._async.step_response(step, response, timeout=timeout))

    @overload
    def child(
        self, step: Step[Any, T], item: int | None = None, *, timeout: timedelta | None = None
    ) -> SyncSagaHandle[T]: ...
    @overload
    def child(
        self,
        step: Step[Any, Any] | str,
        item: int | None = None,
        *,
        compensation: bool = False,
        timeout: timedelta | None = None,
    ) -> SyncSagaHandle[Any]: ...
    def child(
        self, step: Any, item: int | None = None, *, compensation: bool = False, timeout: timedelta | None = None
    ) -> SyncSagaHandle[Any]:
        """See `SagaHandle.child`."""
        refuse_sqlite_transaction()
        found = process_loop().run(lambda: self._async.child(step, item, compensation=compensation, timeout=timeout))
        return SyncSagaHandle(found)

    def end(self, saga: saga_pb2.Saga) -> Committed[Out] | Compensated | CompensationFailed:
        """See `SagaHandle.end`."""
        return self._async.end(saga)

    get = _blocking(SagaHandle[Any].get)
    abort = _blocking(SagaHandle[Any].abort)
    signal = _blocking(SagaHandle[Any].signal)
    watch = _iterating(SagaHandle[Any].watch)

"""Blocking wrappers of client-driven sagas. They hold no saga logic."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import Any, Generic, TypeVar, Unpack, overload

from amends._client.arguments import either
from amends._client.attached_saga import AttachedSaga
from amends._client.driven_saga import DrivenSaga
from amends._client.effect import SagaEffect, U, watched
from amends._client.loop_thread import Runner
from amends._client.open_saga import OpenSaga
from amends._client.step_requests import (
    ActionOptions,
    CallOptions,
    DeferredStep,
    EffectOptions,
    Req,
    Res,
    SagaReferences,
    bound_call,
)
from amends._definition.methods import Call, Compensation, MethodLike, MethodOrCall
from amends.results import Committed, Compensated, CompensationFailed

Driven = TypeVar("Driven", bound=DrivenSaga)


class SyncDrivenSaga(SagaReferences, Generic[Driven]):
    """The members that `SyncOpenSaga` and `SyncAttachedSaga` share."""

    def __init__(self, loop: Runner, saga: Driven) -> None:
        super().__init__(saga._scope)  # noqa: SLF001 - both classes share the references
        self.saga_id, self._loop, self._async = saga.saga_id, loop, saga

    def __repr__(self) -> str:
        return repr(self._async)

    @property
    def outcome(self) -> Committed[None] | Compensated | CompensationFailed | None:
        """See `OpenSaga`."""
        return self._async.outcome

    @overload
    def call(
        self,
        name: str,
        method: MethodLike[Req, Res],
        request: Req,
        *,
        compensation: Compensation[Res] | None = None,
        lookup: MethodOrCall[Any, Res] | None = None,
        undo: Compensation[Res] | None = None,
        **options: Unpack[CallOptions],
    ) -> Res: ...
    @overload
    def call(
        self,
        name: str,
        method: Call[Any, Res],
        *,
        compensation: Compensation[Res] | None = None,
        lookup: MethodOrCall[Any, Res] | None = None,
        undo: Compensation[Res] | None = None,
        **options: Unpack[CallOptions],
    ) -> Res: ...
    def call(
        self,
        name: str,
        method: MethodOrCall[Any, Res],
        request: object = None,
        *,
        compensation: Compensation[Res] | None = None,
        lookup: MethodOrCall[Any, Res] | None = None,
        undo: Compensation[Res] | None = None,
        **options: Unpack[CallOptions],
    ) -> Res:
        """See `OpenSaga.call`."""
        given: Any = {"compensation": compensation, "lookup": lookup, "undo": undo, **options}
        return self._loop.run(lambda: self._async.call(name, method, request, **given))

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


class SyncOpenSaga(SyncDrivenSaga[OpenSaga]):
    """A blocking `OpenSaga`. Several threads may use it at once. Its heartbeat continues while they block."""

    @contextmanager
    def effect(
        self,
        name: str,
        *,
        compensation: MethodOrCall[U, Any] | None = None,
        undo: MethodOrCall[U, Any] | None = None,
        **options: Unpack[EffectOptions],
    ) -> Generator[SagaEffect[U]]:
        """See `OpenSaga.effect`. The timeout cannot interrupt blocking code, so pass `effect.remaining` to your I/O."""
        # `OpenSaga.effect` only adds the cancellation, which needs a task.
        announced = self._async._announced  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        with (
            self._loop.enter(announced(name, either(compensation=compensation, undo=undo), options)) as effect,
            watched(effect, ignore_database_writes=options.get("ignore_database_writes", False)),
        ):
            yield effect

    def keep(self, *names: str) -> None:
        """See `OpenSaga.keep`."""
        self._loop.call(lambda: self._async.keep(*names))

    def detach(self) -> None:
        """See `OpenSaga.detach`."""
        self._loop.call(self._async.detach)


class SyncAttachedSaga(SyncDrivenSaga[AttachedSaga]):
    """A blocking `AttachedSaga`. Several threads may use it at once. Its heartbeat continues while they block."""

"""Builds the step requests of a client-driven saga.

Each request comes from a temporary `Saga` builder, so both kinds of saga have the same options, defaults and errors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from functools import lru_cache
from typing import Any, Generic, TypeAlias, TypedDict, TypeVar, Unpack, cast, overload

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.empty_pb2 import Empty

from amends._batching import DescriptorSet
from amends._client.arguments import build_request, pack
from amends._definition.conditions import Condition
from amends._definition.definition import build_without_descriptors, files_of
from amends._definition.descriptors import descriptor_set, step_options
from amends._definition.methods import Call, Method, MethodLike, check_call
from amends._definition.options import Codes, Guarantee, OnUnknown, Retry, check_duration, check_identifier
from amends._definition.payloads import message_class, to_message
from amends._definition.references import FailureReference, Scope, message_reference, saga_reference
from amends._definition.saga import Saga
from amends._definition.templates import Template, template_of
from amends.errors import DefinitionError
from amends.v1.saga_definition_pb2 import SagaDefinition, Step
from amends.v1.saga_service_pb2 import AnnounceStepRequest, CommitSagaRequest, ExecuteStepRequest

Req = TypeVar("Req")
Res = TypeVar("Res")
Built = TypeVar("Built")
MethodOrCall: TypeAlias = MethodLike[Req, Res] | Call[Req, Res]
Undo: TypeAlias = MethodOrCall[Any, Any] | Callable[[Res], Call[Any, Any]]

_IMMUTABLE_OPTIONS = frozenset({type(None), bool, str, timedelta, Retry, Guarantee, OnUnknown})


class ActionOptions(TypedDict, total=False):
    """The options of every kind of step. See `Saga.step`."""

    timeout: timedelta | None
    retry: Retry | None
    codes: Codes | None
    rejected_if: Callable[[Any], bool | Condition] | None
    idempotency_window: timedelta | None
    participant: str
    guarantee: Guarantee | None


class DeferOptions(ActionOptions, total=False):
    at_most_once: bool


class CallOptions(DeferOptions, total=False):
    on_unknown: OnUnknown | None
    settle_delay: timedelta | None
    read_only: bool
    by_key: bool
    undo_timeout: timedelta | None
    undo_retry: Retry | None


class EffectOptions(TypedDict, total=False):
    timeout: timedelta | None
    participant: str
    by_key: bool
    undo_timeout: timedelta | None
    undo_retry: Retry | None


@dataclass(frozen=True, slots=True, eq=False)
class DeferredStep(Generic[Res]):
    """A step for `OpenSaga.commit`. `OpenSaga.defer` creates it."""

    name: str
    call: Call[Any, Res]
    lookup: MethodOrCall[Any, Res] | None
    options: DeferOptions
    response: Res
    """A reference to the step's response, for the requests of later deferred steps."""


@dataclass(frozen=True, slots=True)
class Prepared(Generic[Built]):
    """A message, and the value for its `descriptors` field. The transport adds that only if it must."""

    message: Built
    descriptors: DescriptorSet | None


class Fragment(Saga[Empty, None]):
    """A builder for the steps of one request. Fragments of one saga accept each other's references."""

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope.saga, input=Empty)
        self._scope = scope

    def build(self) -> Prepared[SagaDefinition]:
        """Skip the cache and the fingerprint of `definition`, because a fragment is built only once."""
        spec = self._spec()
        return Prepared(build_without_descriptors(spec), _descriptor_set(frozenset(files_of(spec))))


@lru_cache(maxsize=256)
def _descriptor_set(files: frozenset[FileDescriptor]) -> DescriptorSet:
    return DescriptorSet.of(descriptor_set(files).SerializeToString(deterministic=True))


class StepRequests:
    """Builds the requests of one saga, without the saga id and the driver number."""

    reuses_steps = True
    """Whether `execute` may skip `build` for a step that differs from an earlier one only in name and request."""

    def __init__(self, name: str) -> None:
        self.scope = Scope(name, runs_once=True)

    def execute(
        self,
        name: str,
        method: MethodLike[Req, Res],
        request: Req,
        undo: Undo[Res] | None,
        lookup: MethodOrCall[Any, Res] | None,
        options: CallOptions,
    ) -> Prepared[ExecuteStepRequest]:
        action = _method(method, name)
        message = to_message(action.request, request, f"the request of step {name!r}")
        step = _reused_step(name, action, undo, lookup, options) if self.reuses_steps else None
        step = step or self.step(name, action, undo, lookup, options)
        built = ExecuteStepRequest(step=name, method=action.full_name, request=pack(message, "request"))
        built.options.CopyFrom(step.message)
        if step.message.name != name:
            _rename(built.options, name)
        return Prepared(built, step.descriptors)

    def step(
        self,
        name: str,
        action: Method[..., Any, Any],
        undo: Undo[Any] | None,
        lookup: MethodOrCall[Any, Any] | None,
        options: Mapping[str, Any],
    ) -> Prepared[Step]:
        """Build the `options` of an `ExecuteStepRequest`."""
        fragment, given = Fragment(self.scope), dict(options)
        add = fragment.read_only if given.pop("read_only", False) else fragment.step
        undo_options = _pop_undo_options(given)
        step = add(name, _unbound(action), **given)
        if callable(undo) and not hasattr(undo, "method"):
            undo = undo(step.response)
        if undo is not None:
            step.compensated_by(_as_call(undo, name), **undo_options)
        elif undo_options:
            raise DefinitionError(f"step {name!r}: by_key, undo_timeout and undo_retry need undo=")
        elif not options.get("read_only") and not step_options(action.descriptor).compensation:
            raise DefinitionError(
                f"step {name!r} can't be undone: pass undo= or read_only=True, declare a compensation for "
                f"{action.full_name}, or run the step in commit()"
            )
        if lookup is not None:
            step.looked_up_by(_as_call(lookup, name))
        built = self.build(fragment)
        return Prepared(built.message.steps[0], built.descriptors)

    def announce(
        self, name: str, undo: MethodOrCall[Any, Any], options: EffectOptions
    ) -> Prepared[AnnounceStepRequest]:
        fragment, call, given = Fragment(self.scope), _as_call(undo, name), dict[str, Any](options)
        timeout, undo_options = given.pop("timeout", None), _pop_undo_options(given)
        check_duration(f"step {name!r}: timeout", timeout)
        # The builder needs an action, but only the compensation is sent.
        fragment.step(name, _unbound(call.method), **given).compensated_by(call, **undo_options)
        built = self.build(fragment)
        request = build_request(
            AnnounceStepRequest,
            step=name,
            effect_timeout=timeout,
            compensation=built.message.steps[0].compensation,
            participant=built.message.steps[0].participant,
        )
        return Prepared(request, built.descriptors)

    def on_compensated(self, name: str, call: Call[Any, Any], options: ActionOptions) -> Prepared[ExecuteStepRequest]:
        fragment = Fragment(self.scope)
        fragment.on_compensated(name, call, **options)
        fragment.read_only("a" if name != "a" else "b", _unbound(call.method))  # a definition needs a forward step
        built = self.build(fragment)
        step = built.message.on_compensated[0]
        step.action.request.ClearField("literals")
        request = ExecuteStepRequest(
            step=name,
            method=call.method.full_name,
            request=pack(call.template.literals, "request"),
            options=step,
            on_compensated=True,
        )
        return Prepared(request, built.descriptors)

    def commit(self, pivot: DeferredStep[Any] | None, then: Iterable[DeferredStep[Any]]) -> Prepared[CommitSagaRequest]:
        fragment = Fragment(self.scope)
        for deferred in then if pivot is None else (pivot, *then):
            if type(deferred) is not DeferredStep:
                raise DefinitionError(f"commit takes steps from saga.defer(...), got {type(deferred).__name__}")
            add: Any = fragment.pivot if deferred is pivot else fragment.retriable
            step = add(deferred.name, deferred.call, **deferred.options)
            if deferred.lookup is not None:
                step.looked_up_by(_as_call(deferred.lookup, deferred.name))
        if not fragment.steps:
            return Prepared(CommitSagaRequest(), None)
        built = self.build(fragment)
        return Prepared(CommitSagaRequest(steps=built.message.steps), built.descriptors)

    def build(self, fragment: Fragment) -> Prepared[SagaDefinition]:
        """Convert a fragment. The fault matrix overrides this to record the steps."""
        return fragment.build()


def _reused_step(
    name: str, action: Method[..., Any, Any], undo: object, lookup: object, options: Mapping[str, object]
) -> Prepared[Step] | None:
    """Return a step from the cache if its arguments are immutable, and hold neither literals nor references."""
    others: list[object] = [getattr(each, "method", each) for each in (undo, lookup)]
    if Call in (type(undo), type(lookup)) or not {Method, type(None)}.issuperset(map(type, others)):
        return None
    if not _IMMUTABLE_OPTIONS.issuperset(map(type, options.values())):
        return None
    try:
        check_identifier("step", name, "_")
        return _cached_step(action, *others, **options)
    except DefinitionError:
        return None  # the caller builds the step again, so that the error has the step's own name


@lru_cache(maxsize=1_024, typed=True)
def _cached_step(action: Method[..., Any, Any], undo: Any, lookup: Any, /, **options: object) -> Prepared[Step]:
    return StepRequests("saga").step("step", action, undo, lookup, options)


def _rename(step: Step, name: str) -> None:
    """Rename a step whose bindings can read no other step."""
    step.name = name
    for binding in (*step.compensation.request.bindings, *step.lookup.request.bindings):
        for source in (binding.step_request, binding.step_response):
            if source.step:
                source.step = name


class SagaReferences:
    """The members of `OpenSaga` and `SyncOpenSaga` that need no coordinator."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    @property
    def failure(self) -> FailureReference:
        """References to the cause of the rollback, for `undo` and `on_compensated`."""
        return FailureReference(self._scope)

    @property
    def action_key(self) -> str:
        """A reference to the idempotency key of a step's action, for its `undo` and `lookup`."""
        return saga_reference(self._scope, "ACTION_KEY")

    @property
    def action_key_uuid(self) -> str:
        """A reference to `action_key` as a UUID string."""
        return saga_reference(self._scope, "ACTION_KEY_UUID")

    @overload
    def defer(
        self,
        name: str,
        method: MethodLike[Req, Res],
        request: Req,
        *,
        lookup: MethodOrCall[Any, Res] | None = None,
        **options: Unpack[DeferOptions],
    ) -> DeferredStep[Res]: ...
    @overload
    def defer(
        self,
        name: str,
        method: Call[Any, Res],
        *,
        lookup: MethodOrCall[Any, Res] | None = None,
        **options: Unpack[DeferOptions],
    ) -> DeferredStep[Res]: ...
    def defer(
        self,
        name: str,
        method: MethodOrCall[Any, Any],
        request: object = None,
        *,
        lookup: MethodOrCall[Any, Any] | None = None,
        **options: Unpack[DeferOptions],
    ) -> DeferredStep[Any]:
        """Describe a step to pass to `commit`. This sends nothing.

        Pass a method and its request, or a call as in a declared saga: `Send(tracking=ship.response.tracking)`.
        The options are those of `Saga.pivot` or `Saga.retriable`.
        """
        call = bound_call(name, method, request)
        response = message_reference(self._scope, "response", name, call.method.descriptor.output_type)
        return DeferredStep(name, call, lookup, options, response)


def bound_call(step: str, method: MethodOrCall[Any, Any], request: object) -> Call[Any, Any]:
    """Return the call for either form of arguments: a method and its request, or a call alone."""
    if request is None:
        check_call(method, f"step {step!r}")
        return cast("Call[Any, Any]", method)
    action = _method(method, step)
    return Call(action, template_of(action.request, action.full_name, request))


def _method(given: object, step: str) -> Method[..., Any, Any]:
    found, kind = getattr(given, "method", None), type(given)
    if kind is Call or not isinstance(found, Method):
        raise DefinitionError(f"step {step!r}: expected a method() or a function step, got a {kind.__name__}")
    return cast("Method[..., Any, Any]", found)


def _as_call(given: object, step: str) -> Call[Any, Any]:
    return cast("Call[Any, Any]", given) if issubclass(type(given), Call) else _unbound(_method(given, step))


def _unbound(method: Method[..., Any, Any]) -> Call[Any, Any]:
    message_type = message_class(method.request)
    return Call(method, Template(message_type, (), message_type(), ()))


def _pop_undo_options(options: dict[str, Any]) -> dict[str, Any]:
    found = {name.removeprefix("undo_"): options.pop(name, None) for name in ("by_key", "undo_timeout", "undo_retry")}
    return {name: value for name, value in found.items() if value not in (None, False)}

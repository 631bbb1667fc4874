"""Function steps: derives an ordinary protobuf service from annotated Python functions."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Collection, Coroutine
from functools import cached_property, partial
from itertools import product
from types import NoneType
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeVar, cast, overload

from amends._definition.descriptors import descriptor_of, descriptor_set
from amends._definition.limits import Limit, declared_limits
from amends._definition.methods import Call, Method
from amends._definition.options import Guarantee, check_duration, check_type
from amends._definition.payloads import message_class
from amends._definition.payloads.classes import type_hints, without_none
from amends._definition.proto_files import camel_case, new_file, proto_sources, register
from amends._definition.templates import template_of
from amends._definition.unused_calls import note_described
from amends.errors import DefinitionError
from amends.v1 import annotations_pb2, code_changes_pb2

if TYPE_CHECKING:
    from datetime import timedelta

    from google.protobuf.descriptor import Descriptor, ServiceDescriptor
    from google.protobuf.descriptor_pb2 import FileDescriptorProto

P = ParamSpec("P")
Req = TypeVar("Req")
Res = TypeVar("Res")
Returned = TypeVar("Returned", bound=Awaitable[None] | None)

COMPENSATE, LOOKUP = "Compensate", "Lookup"
"""What the methods of a compensation and a lookup put before the name of their action."""
_FUNCTION_NAME = r"[A-Za-z_]\w*"
_SERVICE_NAME = rf"{_FUNCTION_NAME}(\.{_FUNCTION_NAME})+"


class _StepDecorator(Protocol):
    @overload
    def __call__(self, function: Callable[[Req], Coroutine[Any, Any, Res]]) -> FunctionStep[Req, Res]: ...
    @overload
    def __call__(self, function: Callable[[Req], Res]) -> FunctionStep[Req, Res]: ...


class Service:
    """A gRPC service made of Python functions. It needs no proto file.

        hotels = Service("travel.Hotels")

        @hotels.step
        async def book(request: BookHotel) -> Booking: ...

        @book.compensate
        async def cancel(request: BookHotel, booking: Booking | None) -> None: ...

    Pass it wherever a servicer is expected, such as `ParticipantServer.add`. Declare all its functions before you serve
    it or use a step in a saga.

    Args:
        name: The full name, "package.Service".
        guarantee: How the functions deduplicate calls. Default: `Guarantee.KEY`.
        timeout: The default deadline of one attempt of each function. Default: 5 s.
        idempotency_window: How long the functions remember a key. Default: forever.
        concurrency: The most calls of its functions that run at once in one process. Further calls wait, which costs
            them no timeout or budget. Default: unlimited.
        rate: The most calls of its functions that start per second in one process, evenly spaced. Default: unlimited.
        aliases: Former full names. The service is also served under them, for the sagas that started before a rename.
        ignore_database_writes: The service promises that its steps commit no Django or SQLAlchemy write before a `send`
            that must be undone, so they are not watched.
    """

    def __init__(
        self,
        name: str,
        *,
        guarantee: Guarantee | None = None,
        timeout: timedelta | None = None,
        idempotency_window: timedelta | None = None,
        concurrency: int | None = None,
        rate: float | None = None,
        aliases: Collection[str] = (),
        ignore_database_writes: bool = False,
    ) -> None:
        if not re.fullmatch(_SERVICE_NAME, str(name), re.ASCII):
            raise DefinitionError(f'invalid service name {name!r}: write "package.Service", such as "travel.Hotels"')
        check_type(f"{name}: guarantee", guarantee, Guarantee)
        if type(ignore_database_writes) is not bool:
            raise DefinitionError(f"{name}: ignore_database_writes must be a bool, got {ignore_database_writes!r}")
        self.name, self.guarantee = name, guarantee
        self.ignore_database_writes = ignore_database_writes
        self.barrier: object | None = None
        self.aliases = _checked_aliases(name, aliases, _SERVICE_NAME, example="travel.Hotels")
        self.steps: tuple[FunctionStep[Any, Any], ...] = ()
        self._limits = declared_limits(name, concurrency, rate)
        self._rpcs: set[str] = set()
        self._options = annotations_pb2.StepOptions()
        if guarantee is not None:
            self._options.guarantee = guarantee.value
        for option, duration in (("timeout", timeout), ("idempotency_window", idempotency_window)):
            check_duration(f"{name}: {option}", duration)
            if duration is not None:
                getattr(self._options, option).FromTimedelta(duration)

    def __repr__(self) -> str:
        return f"<service {self.name}>"

    @overload
    def step(
        self,
        function: Callable[[Req], Coroutine[Any, Any, Res]],
        *,
        concurrency: int | None = None,
        rate: float | None = None,
        aliases: Collection[str] = (),
    ) -> FunctionStep[Req, Res]: ...
    @overload
    def step(
        self,
        function: Callable[[Req], Res],
        *,
        concurrency: int | None = None,
        rate: float | None = None,
        aliases: Collection[str] = (),
    ) -> FunctionStep[Req, Res]: ...
    @overload
    def step(
        self, *, concurrency: int | None = None, rate: float | None = None, aliases: Collection[str] = ()
    ) -> _StepDecorator: ...
    def step(
        self,
        function: Callable[[Any], Any] | None = None,
        *,
        concurrency: int | None = None,
        rate: float | None = None,
        aliases: Collection[str] = (),
    ) -> Any:
        """Declare a sync or async function as a step. `book_room` becomes the method `BookRoom`.

        The function takes a dataclass, a Pydantic model or a protobuf message, and returns one or None.

        `@service.step(concurrency=4, rate=5)` limits the step together with its compensation and lookup. The options
        are those of `Service`, whose own limits apply too.

        `@service.step(aliases=["book"])` also serves all three under a former name of the function.

        Raises:
            DefinitionError: An annotation is missing or unsupported, or the name is taken.
        """
        if function is None:
            return partial(self.step, concurrency=concurrency, rate=rate, aliases=aliases)
        step = FunctionStep[Any, Any](self, function, self._reserve, aliases)
        step.limits = declared_limits(f"{self.name}/{step.rpc}", concurrency, rate) + self._limits
        self.steps += (step,)
        return step

    @cached_property
    def descriptor(self) -> ServiceDescriptor:
        """The derived protobuf service."""
        return self._derive(self.name)

    @cached_property
    def descriptors(self) -> tuple[ServiceDescriptor, ...]:
        """The derived service, followed by one for each alias."""
        return (self.descriptor, *map(self._derive, self.aliases))

    def _derive(self, name: str) -> ServiceDescriptor:
        if not self.steps:
            raise DefinitionError(f"service {self.name} has no steps: decorate a function with its step()")
        imports = [each.file for step in self.steps for each in _messages(step.request, step.response)]
        if any(step.compensation_function for step in self.steps):
            imports += [each.file for each in _messages(NoneType)]
        if self.aliases or any(step.aliases for step in self.steps):
            imports.append(code_changes_pb2.DESCRIPTOR)
        file = new_file(name, [*imports, annotations_pb2.DESCRIPTOR])
        service = file.service.add(name=name.rpartition(".")[2])
        for step in sorted(self.steps, key=lambda step: step.rpc):
            for rpc in step.rpcs:
                _add_methods(file, step, rpc, self._options)
        return register(file, f"service {self.name}").services_by_name[service.name]

    def proto_files(self) -> dict[str, str]:
        """Return the `.proto` source of the service and its payload classes, by import path."""
        return proto_sources(descriptor_set(each.file for each in self.descriptors).file)

    def _reserve(self, rpc: str) -> None:
        if "descriptor" in vars(self):
            raise DefinitionError(
                f"cannot add {rpc} to {self.name}: declare all its functions before you serve it or use a step"
            )
        if rpc in self._rpcs:
            raise DefinitionError(f"{self.name}/{rpc} is already declared")
        if not (rpc.isascii() and rpc.isidentifier()):
            raise DefinitionError(f"invalid method name {rpc!r}: give the function an ASCII name")
        self._rpcs.add(rpc)


class FunctionStep(Generic[Req, Res]):
    """A function that sagas can call. `Service.step` creates it.

    Attributes:
        name: The function's name.
        aliases: Its former names.
        function: The undecorated function, for unit tests.
        request: The request class.
        response: The response class.
    """

    def __init__(
        self,
        service: Service,
        function: Callable[[Req], Any],
        reserve: Callable[[str], None],
        aliases: Collection[str] = (),
    ) -> None:
        parameters, response = _signature(function)
        self.service, self.function, self.name = service, function, function.__name__
        if len(parameters) != 1 or parameters[0] in (None, NoneType) or response is None:
            raise DefinitionError(f"step {self.name} must be annotated as (request: Request) -> Response, or -> None")
        message_class(parameters[0], f"the request type of {self.name}")
        message_class(response, f"the return type of {self.name}")
        self.request: type[Req] = parameters[0]
        self.response: type[Res] = response
        self.compensation_function: Callable[[Req, Res | None], object] | None = None
        self.lookup_function: Callable[[Req], object] | None = None
        self.limits: tuple[Limit, ...] = ()
        # All three names derive from the action, so renaming the other two functions breaks no running saga.
        self.rpc = camel_case(self.name)
        self.compensation_rpc, self.lookup_rpc = COMPENSATE + self.rpc, LOOKUP + self.rpc
        self.aliases = _checked_aliases(self.name, aliases, _FUNCTION_NAME, example="book_room")
        self.rpcs = (self.rpc, *map(camel_case, self.aliases))
        self._reserve_rpc = reserve
        self._reserve("")

    def _reserve(self, prefix: str) -> None:
        for rpc in self.rpcs:
            self._reserve_rpc(prefix + rpc)

    def __repr__(self) -> str:
        return f"<function step {self.service.name}/{self.rpc}>"

    def __call__(self, request: Req, /) -> Call[Req, Res]:
        """Describe a call for a declared saga. This does not run the function.

        The request is a reference, as in `book(trip.input)`, or a value. A dataclass may hold references, as in
        `book(BookHotel(city=trip.input.city, nights=2))`.
        """
        call = Call(self.method, template_of(self.request, self.method.full_name, request))
        if not call.template.sources:
            note_described(call, self.name)
        return call

    def bind(self, request: Callable[P, Req]) -> Method[P, Req, Res]:
        """Return a method that takes the request's fields: `book.bind(BookHotel)(city=trip.input.city)`.

        Use it if the class cannot hold references: a protobuf message, a Pydantic model, or a dataclass that validates
        its fields.
        """
        if cast("object", request) is not self.request:
            raise DefinitionError(f"{self.name} takes {self.request.__name__}, not {request!r}")
        return cast("Method[P, Req, Res]", self.method)

    def compensate(self, function: Callable[[Req, Res | None], Returned]) -> Callable[[Req, Res | None], Returned]:
        """Declare the function that undoes this step.

        It receives the action's request and response. The response is None if the outcome is unknown: the action may or
        may not have run, so find its work by `current_step().action_key`. Behind the barrier, it gets the stored
        response even if the reply was lost.
        """
        parameters, _ = _signature(function)
        if not _fits(parameters, [self.request, cast("Any", self.response) | None]):
            response = "None" if self.response is NoneType else f"{self.response.__name__} | None"
            raise DefinitionError(
                f"compensation {function.__name__} must take (request: {self.request.__name__}, response: {response}); "
                "the response is None if the outcome is unknown"
            )
        self._reserve(COMPENSATE)
        self.compensation_function = function
        return function

    def lookup(self, function: Callable[[Req], Awaitable[Res | None] | Res | None]) -> Callable[[Req], Any]:
        """Declare the function that reports an unknown outcome: the action's response, or None if it has not run."""
        parameters, response = _signature(function)
        if self.response is NoneType:
            raise DefinitionError(f"{self.name} must return a value to have a lookup, where None means not found")
        if not _fits([*parameters, without_none(response)], [self.request, self.response]):
            raise DefinitionError(
                f"lookup {function.__name__} must be (request: {self.request.__name__}) -> "
                f"{self.response.__name__} | None"
            )
        self._reserve(LOOKUP)
        self.lookup_function = function
        return function

    @property
    def method(self) -> Method[..., Req, Res]:
        """The step's action as a protobuf method."""
        service, descriptor = self.service.name, self.service.descriptor.methods_by_name[self.rpc]
        compensation = f"{service}/{self.compensation_rpc}" if self.compensation_function else ""
        return Method(f"{service}/{self.rpc}", descriptor, self.request, self.response, compensation)


def _checked_aliases(name: str, aliases: Collection[str], pattern: str, *, example: str) -> tuple[str, ...]:
    is_collection = type(aliases) in (list, tuple, set, frozenset)
    if not (is_collection and all(type(each) is str and re.fullmatch(pattern, each, re.ASCII) for each in aliases)):
        raise DefinitionError(f'{name}: aliases must be a list of former names, such as ["{example}"], got {aliases!r}')
    if len({name, *aliases}) <= len(aliases):
        raise DefinitionError(f"{name}: each alias must differ from the name and from the other aliases")
    return tuple(sorted(aliases))


def _signature(function: Callable[..., object]) -> tuple[list[Any], Any]:
    """Return the types of the parameters and the result. A missing annotation is None, and `None` is `NoneType`."""
    if not inspect.isroutine(inspect.unwrap(function)):
        raise DefinitionError(f"expected a function or a bound method, got {function!r}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise DefinitionError(f"{function.__name__} has a `yield`, so calling it would not run its body")
    hints, parameters = type_hints(function), inspect.signature(function).parameters.values()
    for each in parameters:
        if each.kind not in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD):
            raise DefinitionError(f"parameter {each.name} of {function.__name__} must be a plain positional parameter")
    return [hints.get(each.name) for each in parameters], hints.get("return")


def _fits(hints: list[Any], expected: list[Any]) -> bool:
    return len(hints) == len(expected) and all(
        hint in (wanted, None, Any, object) for hint, wanted in zip(hints, expected, strict=True)
    )


def _messages(*payload_types: type) -> list[Descriptor]:
    return [descriptor_of(message_class(each)) for each in payload_types]


def _add_methods(
    file: FileDescriptorProto, step: FunctionStep[Any, Any], rpc: str, options: annotations_pb2.StepOptions
) -> None:
    service, action = file.service[0], annotations_pb2.StepOptions()
    action.CopyFrom(options)
    request, response, empty = (f".{each.full_name}" for each in _messages(step.request, step.response, NoneType))
    methods = [("", request, response, action)]
    if step.compensation_function:
        action.compensation = COMPENSATE + rpc
        both = file.message_type.add(name=f"{service.name}{COMPENSATE}{rpc}Request")
        for number, name, kind in ((1, "action_request", request), (2, "action_response", response)):
            field = both.field.add(name=name, number=number, type_name=kind)
            field.label, field.type = field.LABEL_OPTIONAL, field.TYPE_MESSAGE
        methods.append((COMPENSATE, f".{file.package}.{both.name}", empty, options))
    if step.lookup_function:
        action.lookup = LOOKUP + rpc  # It takes the action's request type, which registration binds by name.
        methods.append((LOOKUP, request, response, options))
    names = set(product((step.service.name, *step.service.aliases), step.rpcs))
    others = sorted(names - {(f"{file.package}.{service.name}", rpc)})
    for prefix, input_type, output_type, annotation in methods:
        method = service.method.add(name=prefix + rpc, input_type=input_type, output_type=output_type)
        for other_service, other_rpc in others:
            method.options.Extensions[code_changes_pb2.aliases].append(f"{other_service}/{prefix}{other_rpc}")
        if annotation.ListFields():
            method.options.Extensions[annotations_pb2.step].CopyFrom(annotation)

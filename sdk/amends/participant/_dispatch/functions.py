"""Adapts the functions of a `Service` to gRPC handlers, which are then dispatched like a servicer's."""

from __future__ import annotations

import inspect
from functools import wraps
from typing import TYPE_CHECKING, Any

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message_factory import GetMessageClass

from amends._definition.payloads import from_message, to_message
from amends.errors import UnreadablePayloadError
from amends.participant.errors import Rejected

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from google.protobuf.message import Message

    from amends._definition.functions import FunctionStep, Service

    Behaviour = Callable[[Any, Any], Any]


def service_handler(service: Service) -> grpc.GenericRpcHandler:
    """Return a `Service`'s handler, to add to your own gRPC server. That server needs a step interceptor."""
    methods = service.descriptor.methods_by_name
    handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        rpc: grpc.unary_unary_rpc_method_handler(
            behaviour,
            request_deserializer=GetMessageClass(methods[rpc].input_type).FromString,
            response_serializer=GetMessageClass(methods[rpc].output_type).SerializeToString,
        )
        for step in service.steps
        for rpc, behaviour in _behaviours(step)
    }
    return grpc.method_handlers_generic_handler(service.name, handlers)


def _behaviours(step: FunctionStep[Any, Any]) -> Iterator[tuple[str, Behaviour]]:
    def request(message: Message) -> tuple[object]:
        return (_decode(step.request, message),)

    def request_and_response(both: Any) -> tuple[object, object]:
        known = both.HasField("action_response")
        return *request(both.action_request), _decode(step.response, both.action_response) if known else None

    def response(result: object) -> Message:
        return to_message(step.response, result, f"the result of {step.name}")

    def found(result: object) -> Message:
        if result is None:
            raise Rejected(f"{step.name} has not run", reason="NOT_FOUND", code=grpc.StatusCode.NOT_FOUND)
        return response(result)

    yield step.rpc, _adapt(step.function, request, response)
    if step.compensation_function:
        yield step.compensation_rpc, _adapt(step.compensation_function, request_and_response, lambda _: Empty())
    if step.lookup_function:
        yield step.lookup_rpc, _adapt(step.lookup_function, request, found)


def _adapt(
    function: Callable[..., Any], decode: Callable[[Message], tuple[object, ...]], encode: Callable[[object], Message]
) -> Behaviour:
    async def run_async(message: Message, _context: object) -> Message:
        return encode(await function(*decode(message)))

    @wraps(function)
    def run_sync(message: Message, _context: object) -> object:
        result = function(*decode(message))
        return result if inspect.isawaitable(result) else encode(result)  # The dispatcher reports an awaitable.

    return run_async if any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function)))) else run_sync


def _decode(payload_type: type[object], message: Message) -> object:
    try:
        return from_message(payload_type, message)
    except UnreadablePayloadError as error:
        raise Rejected(str(error), reason="UNREADABLE_PAYLOAD", code=grpc.StatusCode.INVALID_ARGUMENT) from error

"""Server reflection, v1 and v1alpha: what lets grpcurl call us without a proto and print every payload as JSON.

The library's own servicer serves one pool of this process' types, fixed at the start, and v1alpha only. Ours answers
from what is known at the moment of the question: the public API with its error details, then the participants' types,
then those of the definitions; so a payload in an `Any` is readable whoever sent it, also when its participant is gone.
A type that nobody knows is answered with NOT_FOUND: the reader shows that payload as bytes, and all others as JSON.

Only services that answer here are listed; those of participants can be described. The messages of both versions of the
protocol are the same on the wire, so one implementation answers at both paths.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, TypeAlias

import grpc
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError

from amends_coordinator.definitions.protobuf.descriptors import closure
from amends_coordinator.ports.ledger import LedgerError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence

    from google.protobuf.descriptor import FileDescriptor

    from amends_coordinator.definitions.protobuf.type_index import TypeIndex
    from amends_coordinator.grpc_api.reflection.known_types import KnownTypes

    # Any: requests and responses pass as bytes, and the library's stubs say otherwise.
    Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]

# Any: grpcio-reflection ships no types.
_messages: Any = importlib.import_module("grpc_reflection.v1alpha.reflection_pb2")

RESPONSE_LIMIT_BYTES = 3 << 20
"""Keeps a response under a default client's 4 MiB. The client requests omitted imports by name."""

VERSIONS = ("v1", "v1alpha")
SERVICES = tuple(f"grpc.reflection.{version}.ServerReflection" for version in VERSIONS)


def own_files(modules: Iterable[FileDescriptor]) -> list[FileDescriptorProto]:
    """The files of this process that are served: these, what they import, and reflection's own in both versions."""
    alpha = FileDescriptorProto.FromString(_messages.DESCRIPTOR.serialized_pb)
    found: dict[str, FileDescriptorProto] = {}
    for module in modules:
        _collect(module, found)
    return [*found.values(), alpha, _first_version(alpha)]


class Reflection:
    """Answers questions about types.

    Args:
        services: full names of the services that answer on this server.
        types: what is known, at the moment of each question.
    """

    def __init__(self, services: Sequence[str], types: KnownTypes) -> None:
        self._services = sorted((*services, *SERVICES))
        self._types = types

    def handlers(self) -> list[grpc.GenericRpcHandler]:
        """What is put on the server: one handler for each version."""
        # Any: grpcio's stubs describe the handlers of the synchronous server only.
        answer: Any = self._answer_all
        handler: grpc.RpcMethodHandler[bytes, bytes] = grpc.stream_stream_rpc_method_handler(answer)
        return [
            grpc.method_handlers_generic_handler(service, {"ServerReflectionInfo": handler}) for service in SERVICES
        ]

    async def _answer_all(self, questions: AsyncIterator[bytes], context: Context) -> AsyncGenerator[bytes]:
        async for question in questions:
            try:
                asked = _messages.ServerReflectionRequest.FromString(question)
            except DecodeError:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "this is no ServerReflectionRequest")
            answer = await self._answer(asked)
            yield answer.SerializeToString()

    async def _answer(self, request: Any) -> Any:
        response = _messages.ServerReflectionResponse(valid_host=request.host, original_request=request)
        kind = request.WhichOneof("message_request")
        if kind is None:
            return _refused(response, grpc.StatusCode.INVALID_ARGUMENT, "message_request is required")
        if kind == "list_services":
            for service in self._services:
                response.list_services_response.service.add(name=service)
            return response
        types = await self._types.index()
        failure = grpc.StatusCode.NOT_FOUND, f"{kind}: not found"
        # Clients cache files by name, so the first copy must already have the types of old definitions.
        if not self._types.is_own(_find_file(request, kind, types)):
            try:
                await self._types.read_definitions()
            except LedgerError as error:
                failure = grpc.StatusCode.UNAVAILABLE, f"cannot read the definitions: {error}"
            types = await self._types.index()
        name = _find_file(request, kind, types)
        if name is None:
            return _refused(response, *failure)
        if kind == "all_extension_numbers_of_type":
            # Return an empty list for a type without extensions: clients take an error to mean an unknown type.
            numbers = response.all_extension_numbers_response
            numbers.base_type_name = request.all_extension_numbers_of_type
            wanted = numbers.base_type_name.lstrip(".")
            numbers.extension_number[:] = sorted(number for extendee, number in types.extensions if extendee == wanted)
            return response
        size = 0
        # Clients take the first file to be the requested one.
        for each in reversed(closure([name], types.files)):
            size += len(types.serialized(each))
            if each == name or size <= RESPONSE_LIMIT_BYTES:
                response.file_descriptor_response.file_descriptor_proto.append(types.serialized(each))
        return response


def _find_file(request: Any, kind: str, types: TypeIndex) -> str | None:
    wanted = getattr(request, kind)
    if kind == "file_by_filename":
        return str(wanted) if wanted in types.files else None
    if kind == "file_containing_extension":
        return types.extensions.get((wanted.containing_type.lstrip("."), wanted.extension_number))
    return types.file_of_symbol(wanted)


def _refused(answer: Any, code: grpc.StatusCode, text: str) -> Any:  # Any: messages without types, see above
    answer.error_response.error_code, answer.error_response.error_message = code.value[0], text
    return answer


def _collect(file: FileDescriptor, found: dict[str, FileDescriptorProto]) -> None:
    if file.name not in found:
        found[file.name] = FileDescriptorProto.FromString(file.serialized_pb)
        for dependency in file.dependencies:
            _collect(dependency, found)


def _first_version(alpha: FileDescriptorProto) -> FileDescriptorProto:
    """The file of v1, which the library doesn't ship: v1alpha's under another package."""
    file = FileDescriptorProto()
    file.CopyFrom(alpha)
    file.ClearField("options")
    file.name, file.package = alpha.name.replace("v1alpha", "v1"), "grpc.reflection.v1"
    for message in file.message_type:
        for field in message.field:
            if field.type_name:  # Strict clients reject a scalar field with a type name, even an empty one.
                field.type_name = field.type_name.replace(alpha.package, file.package)
    for service in file.service:
        for method in service.method:
            method.input_type = method.input_type.replace(alpha.package, file.package)
            method.output_type = method.output_type.replace(alpha.package, file.package)
    return file

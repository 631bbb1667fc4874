"""Registers the protobuf files that the SDK derives from Python code, and renders them as `.proto` source."""

import hashlib
import json
from collections.abc import Iterable, Iterator
from functools import cache
from typing import NamedTuple

from google.protobuf import descriptor_pool, message_factory, text_format
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    MethodDescriptorProto,
)
from google.protobuf.message import Message

from amends._payloads.protos.descriptors import descriptor_set, new_pool, step_options
from amends._protocol.definitions.side_effects import has_no_side_effects
from amends.errors import DefinitionError
from amends.v1 import annotations_pb2, code_changes_pb2

_derived: set[str] = set()
"""The names of the files that `register` has added."""
_latest_services: dict[str, ServiceDescriptor] = {}
"""By the name under which it is served, the default pool's copy of each derived service."""


class DerivedService(NamedTuple):
    """The two descriptors of a derived service. They differ for a service that has changed."""

    described: ServiceDescriptor
    """Has the name by which sagas call the service."""
    registered: ServiceDescriptor
    """The copy whose messages are in the default pool."""


def camel_case(name: str) -> str:
    return "".join(part[:1].upper() + part[1:] for part in name.split("_"))


def new_file(full_name: str, imports: Iterable[FileDescriptor]) -> FileDescriptorProto:
    """Start the file of one message or service. With a file each, it does not matter which others a process uses."""
    package, _, _ = full_name.rpartition(".")
    return FileDescriptorProto(
        name=f"{full_name.replace('.', '/')}.proto",
        package=package,
        dependency=sorted({imported.name for imported in imports}),
        syntax="proto3",
    )


def register(file: FileDescriptorProto, what: str) -> FileDescriptor:
    """Add a file to the default pool, as generated code does. Adding the same content again is harmless.

    A pool cannot replace a file, but a notebook can define a class again. The edited file then gets a package of its
    own, as if the class had moved to another module.
    """
    pool = descriptor_pool.Default()
    try:
        pool.AddSerializedFile(file.SerializeToString(deterministic=True))
    except TypeError as error:
        if file.name in _derived:
            is_service = bool(file.service)
            was_service = bool(pool.FindFileByName(file.name).services_by_name)
            if is_service == was_service:
                return register(_moved(file), what)
            other = "payload class" if is_service else "service"
            raise DefinitionError(f"{what} has the same full name as a {other}: rename one") from None
        raise DefinitionError(
            f"cannot derive {file.name} from {what}: {error}. If this process has another type or service of that "
            "name, rename one"
        ) from error

    _derived.add(file.name)
    return pool.FindFileByName(file.name)


def _moved(original: FileDescriptorProto) -> FileDescriptorProto:
    """Return a copy of a file in a package that is named after its content."""
    content = original.SerializeToString(deterministic=True)
    file = FileDescriptorProto.FromString(content)
    edit = f"edit_{hashlib.sha256(content).hexdigest()[:10]}"
    folder, _, base = file.name.rpartition("/")
    file.name = f"{folder}/{edit}/{base}"
    file.package = f"{file.package}.{edit}"

    declared_types = [message.name for message in file.message_type]
    declared_types += [f"{message.name}.{entry.name}" for message in file.message_type for entry in message.nested_type]
    new_names = {f".{original.package}.{name}": f".{file.package}.{name}" for name in declared_types}
    for message in file.message_type:
        for field in message.field:
            if field.type_name in new_names:
                field.type_name = new_names[field.type_name]
    for service in file.service:
        for method in service.method:
            if method.input_type in new_names:
                method.input_type = new_names[method.input_type]
    return file


def register_service(file: FileDescriptorProto, what: str) -> DerivedService:
    """Register the file of one service.

    Sagas call a service by name, so one that has changed keeps its name in a pool of its own.
    """
    name = file.service[0].name
    registered = register(file, what)
    is_first = registered.name == file.name
    described = registered if is_first else _in_own_pool(file.SerializeToString(deterministic=True), registered)
    _latest_services[f"{file.package}.{name}"] = registered.services_by_name[name]
    return DerivedService(described.services_by_name[name], registered.services_by_name[name])


@cache
def _in_own_pool(content: bytes, moved: FileDescriptor) -> FileDescriptor:
    pool = new_pool(descriptor_set(moved.dependencies))
    return pool.AddSerializedFile(content)


def method_messages(name: str) -> tuple[type[Message], type[Message]]:
    """Return the request and response classes of "package.Service/Method", or raise `KeyError`."""
    method = _method_named(name)
    return message_factory.GetMessageClass(method.input_type), message_factory.GetMessageClass(method.output_type)


def heartbeat_s(method: MethodDescriptor | str) -> float:
    """Return the heartbeat in a method's annotation, or 0. An unknown "package.Service/Method" raises `KeyError`."""
    options = step_options(_method_named(method) if isinstance(method, str) else method)
    return options.heartbeat.ToMicroseconds() / 1e6


def only_reads(name: str) -> bool:
    """Return whether "package.Service/Method" has no side effects and no compensation, or raise `KeyError`."""
    method = _method_named(name)
    return has_no_side_effects(method) and not step_options(method).compensation


def method_aliases(name: str) -> list[str]:
    """Return the other names of "package.Service/Method". A method that this process does not know has none."""
    try:
        return list(_method_named(name).GetOptions().Extensions[code_changes_pb2.aliases])
    except KeyError:
        return []


def _method_named(name: str) -> MethodDescriptor:
    service_name, _, rpc = name.partition("/")
    service = _latest_services.get(service_name) or descriptor_pool.Default().FindServiceByName(service_name)
    return service.methods_by_name[rpc]


def proto_sources(files: Iterable[FileDescriptorProto]) -> dict[str, str]:
    """Return the source of each derived file by its path. Files from protoc are skipped."""
    return {file.name: "\n".join(_file_lines(file)) + "\n" for file in files if file.name in _derived}


def _file_lines(file: FileDescriptorProto) -> Iterator[str]:
    yield f'// Generated by amends from Python code. Do not edit.\nsyntax = "proto3";\n\npackage {file.package};'
    if file.dependency:
        yield "".join(f'\nimport "{name}";' for name in file.dependency)
    for service in file.service:
        yield f"\nservice {service.name} {{"
        for method in service.method:
            yield _method_text(method)
        yield "}"
    for message in file.message_type:
        yield from _message_lines(message)


def _method_text(method: MethodDescriptorProto) -> str:
    annotation = text_format.MessageToString(method.options.Extensions[annotations_pb2.step], as_one_line=True)
    options = [f"(.amends.v1.step) = {{ {annotation} }}"] if annotation else []
    aliases = method.options.Extensions[code_changes_pb2.aliases]
    options += (f'(.amends.v1.aliases) = "{alias}"' for alias in aliases)
    signature = f"  rpc {method.name}({method.input_type}) returns ({method.output_type})"
    if not options:
        return signature + ";"
    body = "".join(f"    option {option};\n" for option in options)
    return signature + " {\n" + body + "  }"


def _message_lines(message: DescriptorProto) -> Iterator[str]:
    yield f"\nmessage {message.name} {{"
    if form := message.options.Extensions[annotations_pb2.payload_form]:
        yield f"  option (.amends.v1.payload_form) = {annotations_pb2.PayloadForm.Name(form)};"
    if version := message.options.Extensions[code_changes_pb2.validator_version]:
        yield f"  option (.amends.v1.validator_version) = {version};"
    lines = [
        f"{_type_text(field, message)} {field.name} = {field.number}{_options_text(field)};" for field in message.field
    ]
    if form == annotations_pb2.PAYLOAD_FORM_UNION:
        members = [f"  {line}" for line in lines]
        lines = [f"oneof {message.oneof_decl[0].name} {{", *members, "}"]
    yield from (f"  {line}" for line in lines)
    yield "}"


def _options_text(field: FieldDescriptorProto) -> str:
    options: list[str] = []
    if field.json_name:
        options.append(f"json_name = {json.dumps(field.json_name, ensure_ascii=False)}")
    if field.options.debug_redact:
        options.append("debug_redact = true")
    if rule := text_format.MessageToString(field.options.Extensions[annotations_pb2.payload_field], as_one_line=True):
        options.append(f"(.amends.v1.payload_field) = {{ {rule} }}")
    return f" [{', '.join(options)}]" if options else ""


def _type_text(field: FieldDescriptorProto, message: DescriptorProto) -> str:
    for entry in message.nested_type:
        if field.type_name.endswith(f".{message.name}.{entry.name}"):
            return f"map<{', '.join(_type_text(part, entry) for part in entry.field)}>"
    type_name = field.type_name or FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    if field.proto3_optional:
        return f"optional {type_name}"
    if field.label == field.LABEL_REPEATED:
        return f"repeated {type_name}"
    return type_name

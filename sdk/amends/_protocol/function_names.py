"""Tells the coordinator the names of a participant's compensation functions, which their methods' names do not hold.

A name is its method's comment in the descriptors that the participant registers. No digest covers comments, so renaming
a compensation changes no definition's version.
"""

from collections.abc import Iterator, Mapping

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet, ServiceDescriptorProto

_PREFIX = " Python function: "
_SERVICES = FileDescriptorProto.SERVICE_FIELD_NUMBER
_METHODS = ServiceDescriptorProto.METHOD_FIELD_NUMBER


def write_function_names(files: FileDescriptorSet, names: Mapping[str, str]) -> None:
    """`names` has the functions' names by "package.Service/Method"."""
    for file in files.file:
        for method, path in _method_paths(file):
            if method in names:
                file.source_code_info.location.add(path=path, span=(0, 0, 0), leading_comments=_PREFIX + names[method])


def read_function_names(files: FileDescriptorSet) -> dict[str, str]:
    names: dict[str, str] = {}
    for file in files.file:
        comments = {tuple(location.path): str(location.leading_comments) for location in file.source_code_info.location}
        for method, path in _method_paths(file):
            if comments.get(path, "").startswith(_PREFIX):
                names[method] = comments[path].removeprefix(_PREFIX)[:128]
    return names


def _method_paths(file: FileDescriptorProto) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Yield each method's full name, and the path by which `SourceCodeInfo` refers to it."""
    for service_index, service in enumerate(file.service):
        for method_index, method in enumerate(service.method):
            yield f"{file.package}.{service.name}/{method.name}", (_SERVICES, service_index, _METHODS, method_index)

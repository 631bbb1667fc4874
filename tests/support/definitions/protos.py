"""Compiles proto source in tests, and loads descriptors as a strict client does."""

import tempfile
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_tools import protoc

from amends.cli.commands.generate import include_flags


def compile_protos(syntax='syntax = "proto3";', **sources):
    """Compile `name="source"` as name.proto, with its imports."""
    with tempfile.TemporaryDirectory() as folder:
        for name, text in sources.items():
            Path(folder, f"{name}.proto").write_text(f"{syntax} {text}")
        flags = [*include_flags([Path(folder).resolve()]), f"-I{Path(protoc.__file__).parent / '_proto'}"]
        return _protoc(folder, *flags, *(f"{name}.proto" for name in sources))


def load_strictly(files):
    """Load files with protobuf's C++ implementation, which also checks imports, and return them in a pool."""
    given = FileDescriptorSet(file=files)
    pool = DescriptorPool()
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "in").write_bytes(given.SerializeToString())
        for file in _protoc(folder, f"--descriptor_set_in={folder}/in", *(file.name for file in given.file)).file:
            pool.Add(file)
    return pool


def _protoc(folder, *arguments):
    assert protoc.main(["protoc", "--include_imports", f"-o{folder}/out", *arguments]) == 0
    return FileDescriptorSet.FromString(Path(folder, "out").read_bytes())

"""The command `generate`: runs protoc with amends' own include path and typed stubs, and explains the classic mistakes.

Everything is generated into a temporary folder first, so that a failing run leaves nothing half written.

Explains what protoc says about mistakes that everybody makes once."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from amends._definition.descriptors import unknown_methods
from amends.cli.errors import CommandError
from amends.protos import ANNOTATIONS, include_directory
from amends.v1.annotations_pb2 import StepOptions

PLUGINS = ("protoc-gen-mypy", "protoc-gen-mypy_grpc")
EXTRA = 'run pip install ".[cli]" in a checkout of amends'
MODULE_IMPORT = re.compile(r"^(?:from (?P<source>[\w.]+) )?import (?P<names>(?P<first>\w*).*)$", re.MULTILINE)


class Handlers(StrEnum):
    """What type checkers let a handler of a servicer be."""

    ASYNC = "async"
    PLAIN = "plain"
    BOTH = "both"


STUBS = {Handlers.ASYNC: "quiet,only_async", Handlers.PLAIN: "quiet,only_sync", Handlers.BOTH: "quiet"}
"""What mypy-protobuf is told for each."""


def generate(
    protos: Annotated[
        list[Path] | None, typer.Argument(metavar="PROTO...", help="Protos to generate from.", show_default=False)
    ] = None,
    out: Annotated[
        Path, typer.Option(help="Folder for the modules; they keep the protos' relative paths.", show_default=".")
    ] = Path(),
    include: Annotated[
        list[Path] | None,
        typer.Option("-I", "--include", help="Folder that imports are relative to; may be repeated.  [default: .]"),
    ] = None,
    handlers: Annotated[
        Handlers, typer.Option(help="What the typed stubs let handlers be: `async def`, plain `def`, or both.")
    ] = Handlers.ASYNC,
    package: Annotated[
        bool | None,
        typer.Option(
            help="Write type stubs for importing OUT as a package (app.gen), not for putting it on the import path. "
            "[default: if OUT has an __init__.py or is nested, like app/gen]",
            show_default=False,
        ),
    ] = None,
    show_include: Annotated[
        bool,
        typer.Option("--show-include", help="Only print the folder that a protoc of your own needs after -I."),
    ] = False,
) -> None:
    """Generate Python modules and typed stubs from your protos, which may import "amends/v1/annotations.proto"."""
    if show_include:
        typer.echo(include_directory())
        return
    if not protos:
        raise CommandError("name the protos to generate from, for example: amends generate tickets.proto --out .")
    includes = include or [Path()]
    names = [proto_name(proto, includes) for proto in protos]
    command = [*protoc_command(), *include_flags(includes)]
    with tempfile.TemporaryDirectory() as scratch:
        fresh, described = Path(scratch, "fresh"), Path(scratch, "described")
        fresh.mkdir()
        messages = [f"--python_out={fresh}", f"--mypy_out=quiet:{fresh}", f"--descriptor_set_out={described}"]
        run_protoc([*command, *messages, *names], includes)
        files = FileDescriptorSet.FromString(described.read_bytes()).file
        refuse_unknown_methods(files)
        services = [file.name for file in files if file.service]
        if services:
            stubs = [f"--grpc_python_out={fresh}", f"--mypy_grpc_out={STUBS[handlers]}:{fresh}"]
            run_protoc([*command, *stubs, *services], includes)
        if package is None:
            package = (out / "__init__.py").is_file() or Path.cwd() in out.resolve().parents[1:]
        for module in fresh.rglob("*.py*" if package else "*.py"):
            _relocate_imports(module, fresh, out)
        for path in install(fresh, out):
            typer.echo(f"wrote {path}")


def _relocate_imports(module: Path, fresh: Path, out: Path) -> None:
    """Make the imports between generated modules work when `out` is a package.

    protoc writes absolute imports, which need `out` on `sys.path`. A module keeps those for that use and chooses by its
    own `__name__`. A stub cannot choose, so it gets only the relative form.
    """
    parts = module.relative_to(fresh).with_suffix("").parts
    name = ".".join(parts)

    def rewrite(found: re.Match[str]) -> str:
        source = found["source"].split(".") if found["source"] else []
        imported = "/".join([*source, found["first"]] if found["first"].endswith("_pb2") else source)
        if not imported.endswith("_pb2") or not any((root / f"{imported}.py").is_file() for root in (fresh, out)):
            return found[0]
        shared = next(depth for depth in reversed(range(len(parts))) if tuple(source[:depth]) == parts[:depth])
        relative = f"from {'.' * (len(parts) - shared)}{'.'.join(source[shared:])} import {found['names']}"
        if shared or module.suffix == ".pyi":
            return relative
        return f"if __name__ == {name!r}:\n    {found[0]}\nelse:\n    {relative}"

    text = MODULE_IMPORT.sub(rewrite, module.read_text("utf-8"))
    # pickle finds a message class through this module name.
    module.write_text(text.replace(f"(DESCRIPTOR, {name!r}, ", "(DESCRIPTOR, __name__, "), "utf-8")


def include_flags(includes: Sequence[Path]) -> list[str]:
    """Return protoc's -I flags: amends' protos, the user's folders, then googleapis-common-protos."""
    flags = [f"-I{include_directory()}", *(f"-I{folder.resolve()}" for folder in includes)]
    spec = find_spec("google.api.annotations_pb2")
    if spec is not None and spec.origin is not None:
        google = Path(spec.origin).parents[1]
        flags.append(f"-Igoogle={google}")
        # The package ships this file under another name than the one that protos import.
        if (operations := google / "longrunning" / "operations_proto.proto").is_file():
            flags.append(f"-Igoogle/longrunning/operations.proto={operations}")
    return flags


def proto_name(proto: Path, includes: Sequence[Path]) -> str:
    """The name of a proto as others import it: its path below one of the include folders.

    protoc itself compares paths letter by letter; here they are resolved first.
    """
    for folder in includes:
        if not folder.is_dir():
            raise CommandError(f"no such folder: {folder} (given with -I)")
    if proto.is_file():
        for folder in includes:
            if proto.resolve().is_relative_to(folder.resolve()):
                return proto.resolve().relative_to(folder.resolve()).as_posix()
        raise CommandError(
            f"{proto} is outside the include path ({', '.join(map(str, includes))}).",
            "Name the folder that its imports are relative to with -I; the modules keep the path below it.",
        )
    if any((folder / proto).is_file() for folder in includes):
        return proto.as_posix()
    also = [str(folder) for folder in includes if folder != Path()]
    raise CommandError(f"no such file: {proto}", f"Looked in {', '.join(['the working directory', *also])}.")


def protoc_command() -> list[str]:
    """How to run protoc with the plugins for typed stubs, wherever they were installed."""
    if find_spec("grpc_tools") is None:
        raise CommandError(f"protoc is missing (the package grpcio-tools): {EXTRA}")
    command = [sys.executable, "-m", "grpc_tools.protoc"]
    for plugin in PLUGINS:
        found = next(filter(None, (shutil.which(plugin, path=folder) for folder in _script_folders())), None)
        if found is None:
            raise CommandError(f"the protoc plugin {plugin} is missing (the package mypy-protobuf): {EXTRA}")
        command.append(f"--plugin={plugin}={found}")
    return command


def run_protoc(command: list[str], includes: Sequence[Path]) -> None:
    """Run protoc once; what it refuses is explained where the mistake is a known one."""
    done = subprocess.run(
        command, check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="backslashreplace"
    )
    if done.returncode:
        lines = explain(done.stderr, ", ".join(map(str, includes))) or [
            done.stderr.strip() or "protoc failed and said nothing"
        ]
        raise CommandError(*lines, exit_code=done.returncode)


def refuse_unknown_methods(files: Iterable[FileDescriptorProto]) -> None:
    """Say which annotations name methods that aren't there: protoc takes any text for one."""
    faults = [
        f"{file.name}: {fault}"
        for file in files
        for service in file.service
        for fault in unknown_methods(service, f"{file.package}.{service.name}" if file.package else service.name)
    ]
    if faults:
        raise CommandError(*faults)


def install(fresh: Path, out: Path) -> list[Path]:
    """Copy what was generated to where it belongs; the paths written."""
    written: list[Path] = []
    for source in sorted(path for path in fresh.rglob("*") if path.is_file()):
        target = out / source.relative_to(fresh)
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(source.read_bytes())
        except OSError as error:
            raise CommandError(f"can't write {target}: {error.strerror or error}") from error
        written.append(target)
    return written


def _script_folders() -> Iterator[str | None]:
    """Where the plugins may be: beside this Python, where pip puts scripts, on the PATH (None)."""
    yield str(Path(sys.executable).parent)
    yield sysconfig.get_path("scripts")
    yield sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user"))
    yield None


OWN_IMPORT = ANNOTATIONS.as_posix()
MISSING_IMPORT = re.compile(
    r'^(?P<where>.+?:\d+:\d+): Import "(?P<name>[^"]+)" was not found or had errors\.', re.MULTILINE
)
NOT_FOUND = re.compile(r"^(?P<name>.+?): File not found\.", re.MULTILINE)
UNKNOWN_FIELD = re.compile(
    r'^(?P<where>.+?:\d+:\d+): .*"amends\.v1\.StepOptions" has no field named "(?P<name>[^"]+)"', re.MULTILINE
)
UNKNOWN_OPTION = re.compile(r'^(?P<where>.+?:\d+:\d+): Option "(?P<name>\(amends\.v1\.[^"]+)" unknown\.', re.MULTILINE)


def explain(said: str, searched: str) -> list[str]:
    """Lines for people in place of `said`, what protoc wrote; none if it is no classic mistake.

    Arguments:
        said: protoc's standard error.
        searched: the include folders that were given, as words.
    """
    return [*_missing_imports(said, searched), *_unknown_options(said), *_unknown_fields(said)]


def _missing_imports(said: str, searched: str) -> Iterator[str]:
    absent = {match["name"] for match in NOT_FOUND.finditer(said)}
    for match in MISSING_IMPORT.finditer(said):
        if match["name"] not in absent:
            continue
        yield f'{match["where"]}: the import "{match["name"]}" is in no include folder ({searched}).'
        if match["name"].endswith("annotations.proto") and not match["name"].startswith("google/"):
            yield f'amends\' own options are imported as "{OWN_IMPORT}"; that one is always found.'
        else:
            yield "Name the folder that the import is relative to with -I."


def _unknown_options(said: str) -> Iterator[str]:
    for match in UNKNOWN_OPTION.finditer(said):
        yield f'{match["where"]}: the option {match["name"]} needs this line above: import "{OWN_IMPORT}";'


def _unknown_fields(said: str) -> Iterator[str]:
    known = ", ".join(field.name for field in StepOptions.DESCRIPTOR.fields)
    for match in UNKNOWN_FIELD.finditer(said):
        yield f"{match['where']}: (amends.v1.step) has no field {match['name']!r}; it has: {known}."

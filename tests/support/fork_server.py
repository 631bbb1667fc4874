"""Starts `python -m MODULE` by forking a process that has already imported the module's dependencies.

Imports take nine tenths of a coordinator's start, and the tests start hundreds. A forked process has its own id,
arguments, environment, output and signal handlers, and ends through the interpreter's normal shutdown.
`multiprocessing` has a fork server too, but its children skip that shutdown, where gRPC's threads can hang.

The server forks a watcher for each request. The watcher forks the program, and writes its id and then its exit code
to a pipe. The server ends when its standard input closes.
"""

import asyncio
import atexit
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryFile

from tests.support.waiting import pause

READ_AT_IMPORT = ("PYTHON", "GRPC_", "OTEL_", "COVERAGE_")
"""Prefixes of the variables that Python or a library reads before a program runs."""

PRELOADED = {
    "amends_coordinator": (
        "amends_coordinator.bootstrap",
        "amends_coordinator.ledger.sql.ledger",
        "amends_coordinator.ledger.sql.postgresql.dialect",
        "amends_coordinator.ledger.sql.sqlite.dialect",
        "sqlalchemy.dialects.postgresql",
        "sqlalchemy.dialects.sqlite",
    )
}
"""What to import for a program that loads its modules late. Any other program is imported itself."""


class ForkedProcess:
    """The part of `asyncio.subprocess.Process` that tests use. It polls, so it belongs to no event loop."""

    def __init__(self, output: int, reports: int) -> None:
        self.stdout = _Lines(output)
        self._reports = _Lines(reports)
        self._returncode: int | None = None
        self.pid = 0

    async def started(self) -> None:
        line = await self._reports.readline()
        assert line, "the fork server has ended; its standard error has the cause"
        self.pid = int(line)

    @property
    def returncode(self) -> int | None:
        if self._returncode is None and (line := self._reports.poll()) is not None:
            self._returncode = int(line)
        return self._returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    async def wait(self) -> int:
        while (code := self.returncode) is None:
            await pause()
        return code


class _Lines:
    """Reads a pipe without blocking."""

    def __init__(self, descriptor: int) -> None:
        os.set_blocking(descriptor, False)
        self._descriptor = descriptor
        self._buffer = b""

    def __del__(self, close=os.close) -> None:
        close(self._descriptor)

    def poll(self) -> bytes | None:
        """Return the next line, b"" at the end, or None if neither has arrived."""
        try:
            while b"\n" not in self._buffer and (data := os.read(self._descriptor, 4096)):
                self._buffer += data
        except BlockingIOError:
            return None
        line, end, self._buffer = self._buffer.partition(b"\n")
        return line + end

    async def readline(self) -> bytes:
        while (line := self.poll()) is None:
            await pause()
        return line


async def fork(module: str, *arguments: str, environment: dict[str, str], stderr: int) -> ForkedProcess:
    """Run `python -m module` with its standard output in a pipe. Importing the module must start no thread."""
    fixed = frozenset(item for item in environment.items() if item[0].startswith(READ_AT_IMPORT))
    output, output_end = os.pipe()
    reports, reports_end = os.pipe()
    process = ForkedProcess(output, reports)

    try:
        with TemporaryFile("w+") as request:
            json.dump([list(map(str, arguments)), environment, str(Path.cwd())], request)
            request.seek(0)
            socket.send_fds(_server(module, fixed), [b"!"], [request.fileno(), output_end, stderr, reports_end])
    finally:
        os.close(output_end)
        os.close(reports_end)

    starting = asyncio.ensure_future(process.started())
    try:
        await asyncio.shield(starting)
    except asyncio.CancelledError:
        await starting  # The caller never gets the process, so it cannot end it.
        process.send_signal(signal.SIGKILL)
        raise
    return process


@cache
def _server(module: str, fixed: frozenset[tuple[str, str]]) -> socket.socket:
    ours, theirs = socket.socketpair()
    environment = {name: value for name, value in os.environ.items() if not name.startswith(READ_AT_IMPORT)}
    with theirs:
        server = subprocess.Popen(
            [sys.executable, "-m", __name__, module],
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            env=environment | dict(fixed),
            cwd=Path(__file__).resolve().parents[2],
        )

    atexit.register(ours.close)
    atexit.register(server.wait)
    atexit.register(ours.shutdown, socket.SHUT_RDWR)
    return ours


def _serve(module: str) -> None:
    """Import once, then fork on request. Returns only in a program's process."""
    gc.disable()
    for name in PRELOADED.get(module, (module,)):
        import_module(name)
    if module not in PRELOADED:
        del sys.modules[module]  # It runs again as __main__.
    gc.freeze()
    gc.enable()

    requests = socket.socket(fileno=os.dup(0))
    while descriptors := socket.recv_fds(requests, 1, 4)[1]:
        if os.fork() == 0:
            requests.close()
            _watch(*descriptors)
            return
        for descriptor in descriptors:
            os.close(descriptor)
        _reap()

    _reap()
    os._exit(0)


def _reap() -> None:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _watch(request: int, output: int, errors: int, reports: int) -> None:
    """Fork the program and report on it. Returns only in the program's process."""
    if process_id := os.fork():
        try:
            os.close(output)
            os.write(reports, b"%d\n" % process_id)
            os.write(reports, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(process_id, 0)[1]))
        finally:
            os._exit(0)

    with os.fdopen(request) as file:
        sys.argv[1:], environment, folder = json.load(file)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)

    for target, source in enumerate((os.open(os.devnull, os.O_RDONLY), output, errors)):
        os.dup2(source, target)
        os.close(source)
    os.close(reports)


if __name__ == "__main__":
    _serve(program := sys.argv[1])
    runpy.run_module(program, run_name="__main__", alter_sys=True)

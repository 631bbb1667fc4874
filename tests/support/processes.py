"""Starts child processes for tests, and ends them when the test ends."""

import asyncio
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
STOP_BOUND_S = 30.0


def free_port() -> int:
    """Return a loopback port that is free now. Prefer port 0 if the program reports its port."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@contextmanager
def spawn(command, *, stop=signal.SIGKILL, **options) -> Iterator[subprocess.Popen]:
    """Run a command for the length of the block, then reap it and close its pipes.

    Args:
        command: The program and its arguments.
        stop: The signal for a process that is still running. SIGKILL follows after `STOP_BOUND_S`.
        **options: Passed to `subprocess.Popen`.
    """
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.send_signal(stop)
            try:
                process.wait(STOP_BOUND_S)
            finally:
                process.kill()


@asynccontextmanager
async def spawn_async(*command, stop=signal.SIGKILL, **options) -> AsyncIterator[asyncio.subprocess.Process]:
    """Like `spawn`, with the arguments of `asyncio.create_subprocess_exec`."""
    process = await asyncio.create_subprocess_exec(*command, **options)
    try:
        yield process
    finally:
        try:
            with suppress(ProcessLookupError):
                process.send_signal(stop)
            await asyncio.wait_for(process.communicate(), STOP_BOUND_S)
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()

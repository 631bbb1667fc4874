"""Runs bursts of sagas on default settings, embedded and with a separate coordinator, and audits them."""

import argparse
import asyncio
import json
import os
import shutil
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, closing, suppress
from http import HTTPStatus
from pathlib import Path

import psutil

from tests.support.processes import CHECKOUT, spawn_async
from tests.support.scenarios.processes import Process
from tests.verification.soak import backlog, contention, functions, memory, starvation
from tests.verification.soak.application import API_RATE
from tests.verification.soak.audit import audit

DATA = CHECKOUT / "build" / "soak"
FAILURES = ("repeated", "needless_rollbacks", "unannounced")


class ThrottledApi:
    """An HTTP API with a token bucket that holds one second's requests."""

    def __init__(self) -> None:
        self.request_count = 0
        self._tokens = float(API_RATE)
        self._filled_s = time.monotonic()

    async def respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            now_s = time.monotonic()
            self._tokens = min(API_RATE, self._tokens + (now_s - self._filled_s) * API_RATE)
            self._filled_s = now_s
            status = HTTPStatus.OK if self._tokens >= 1 else HTTPStatus.TOO_MANY_REQUESTS
            self._tokens -= status is HTTPStatus.OK
            self.request_count += 1
            writer.write(f"HTTP/1.0 {status.value} {status.phrase}\r\n\r\n".encode())


async def run_processes(data: Path, arguments: list[str]) -> None:
    """Run the mode after which `data` is named. Print its API requests and each process's peak memory."""
    api = ThrottledApi()
    pids = {}
    peaks = Counter()
    async with await asyncio.start_server(api.respond, "127.0.0.1", 0) as server, AsyncExitStack() as stack:
        port = server.sockets[0].getsockname()[1]
        environment = {**os.environ, "SOAK_RUNS": str(data / "runs.txt"), "SOAK_API_PORT": str(port)}

        async def start(name: str, module: str, *given: str) -> asyncio.subprocess.Process:
            log = stack.enter_context((data / f"{name}.log").open("w"))
            command = f"{__package__}.{module}"
            spawned = spawn_async(sys.executable, "-m", command, *given, env=environment, stderr=log)
            process = await stack.enter_async_context(spawned)
            pids[name] = process.pid
            return process

        if data.name == "separate":
            settings = {"AMENDS_LEDGER_URL": f"sqlite:///{data}/ledger.db", "AMENDS_PORT": "0"}
            coordinator = Process(["amends_coordinator"], settings, data / "coordinator.log")
            await coordinator.start()
            stack.push_async_callback(coordinator.stop)
            pids["coordinator"] = coordinator.pid
            arguments = [*arguments, "--coordinator", coordinator.address]
            await start("participant", "application", coordinator.address)
        load = await start("application", "load", str(data), *arguments)
        while load.returncode is None:
            with suppress(psutil.NoSuchProcess):
                peaks |= Counter({name: psutil.Process(pid).memory_info().rss for name, pid in pids.items()})
            await asyncio.sleep(0.25)
    if load.returncode:
        raise RuntimeError(f"the application failed:\n{(data / 'application.log').read_text()[-5_000:]}")
    sizes = " ".join(f"{name}={size / 1e6:.0f}MB" for name, size in peaks.items())
    print(f"{data.name}: api_requests={api.request_count} peak memory: {sizes}", flush=True)


async def soak(mode: str, *arguments: str) -> Counter[str]:
    data = DATA / mode
    shutil.rmtree(data, ignore_errors=True)
    data.mkdir(parents=True)
    await run_processes(data, list(arguments))
    log = "\n".join(each.read_text() for each in data.glob("*.log"))
    figures, wrong = audit(json.loads((data / "outcomes.json").read_text()), (data / "runs.txt").read_text(), log)
    if wrong:
        print(f"{mode}: {len(wrong)} sagas ended wrongly; the logs are in {data}", *wrong[:5], sep="\n  ")
    return figures + Counter(wrong=len(wrong))


async def main(*, short: bool) -> int:
    if short:  # In each mode, the buggy step needs 30 s to use up its retries.
        figures = sum(await asyncio.gather(soak("embedded", "--short"), soak("separate", "--short")), Counter())
    else:
        figures = await soak("embedded") + await soak("separate")
    print("soak:", *(f"{name}={figures[name]}" for name in ("sagas", *FAILURES)))
    functions_status = await functions.main(DATA / "functions", short=short)
    return functions_status or int(any(figures[name] for name in (*FAILURES, "wrong")))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="make soak", description=__doc__)
    parser.add_argument("--short", action="store_true", help="run a small form, for about a minute")
    parser.add_argument("--backlog", action="store_true", help="queue sagas behind a rate, and kill the coordinator")
    parser.add_argument("--memory", action="store_true", help="run 300,000 mixed sagas, and look for a memory leak")
    parser.add_argument("--contention", action="store_true", help="run transfers that deadlock on PostgreSQL")
    parser.add_argument("--functions", action="store_true", help="run only the bursts of saga functions")
    parser.add_argument("--starvation", action="store_true", help="starve the worker, the node and PostgreSQL")
    options = parser.parse_args()
    for variable in [name for name in os.environ if name.startswith(("AMENDS_", "OTEL_"))]:
        del os.environ[variable]
    if options.memory:
        run = memory.main(DATA / "memory", short=options.short)
    elif options.backlog:
        run = backlog.main(DATA / "backlog", short=options.short)
    elif options.functions:
        run = functions.main(DATA / "functions", short=options.short)
    elif options.contention:
        run = contention.main(DATA / "contention", short=options.short)
    elif options.starvation:
        run = starvation.main(DATA / "starvation", short=options.short)
    else:
        run = main(short=options.short)
    sys.exit(asyncio.run(run))

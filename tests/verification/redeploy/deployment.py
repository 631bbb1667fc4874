"""Deploys one edit in one way, with real processes."""

import asyncio
import json
import os
from contextlib import AsyncExitStack, closing
from typing import NamedTuple

from tests.support.fork_server import fork
from tests.support.ledger.files import ledger_file
from tests.support.scenarios.processes import Process, coordinator
from tests.verification.redeploy import journal
from tests.verification.redeploy.edits import EDITS, FUNCTIONS, Edit
from tests.verification.redeploy.oracle import Report

WORKER = "tests.verification.redeploy.worker"
WAYS = ("restart", "rolling", "revert")
MODES = ("embedded", "replicas")
STAGES = ("reserve", "waiting", "defaults.reserve", "declined.waiting", "charge", "declined.undo_invoice")
"""The last word is where a saga stays during the deployment: in that handler, or waiting for its signal."""
OVERLAP = ("end", "declined.end")
"""These sagas run from start to end while both releases serve."""
MOVED = ("first.moved.charge", "second.moved.charge", "third.moved.charge")
"""These sagas wait for their signal during the check, and reach their stage during the rollout."""
SETTINGS = {"AMENDS_SWEEP_INTERVAL_S": "0.5", "AMENDS_STOP_GRACE_S": "0.05", "AMENDS_CONNECT_GATE_S": "0.3"}


class Case(NamedTuple):
    edit: str
    way: str
    mode: str

    def __str__(self):
        return ".".join(self)


class Deployment:
    """Each of the `WAYS` is a method that returns the process which remains."""

    def __init__(self, case, folder, stack, target):
        self._case = case
        self._folder = folder
        self._stack = stack
        self._target = target
        self._environment = SETTINGS | {journal.FOLDER: str(folder), "AMENDS_SOCKET_DIR": str(folder)}
        self.report = Report([], set())

    async def restart(self):
        old = await self._start("old", STAGES)
        await self._stop(old)
        await self._check("new")
        return await self._start("new", ())

    async def rolling(self):
        moved = MOVED if self._case.edit in FUNCTIONS else ()
        moved_ids = [f"old.{stage}" for stage in moved]
        old = await self._start("old", (*STAGES, *moved))
        await self._check("new")
        await self.command(old, "move", moved_ids[:1])
        try:
            new = await self._start("new", (*OVERLAP, "defaults.waiting", "charge"))
        except AssertionError as error:
            # An embedded worker that both adds and removes a service refuses to join, so the team restarts instead.
            if not self.report.findings or "add and remove services in separate deployments" not in str(error):
                raise
            await self._stop(old)
            return await self._start("new", ())
        await self.command(old, "move", moved_ids[1:2])
        await self.command(new, "move", moved_ids[2:])
        await self.command(old, "begin", [f"old.{stage}" for stage in OVERLAP])
        await self._stop(old)
        return new

    async def revert(self):
        await self._stop(await self._start("old", ("waiting",)))
        new = await self._start("new", STAGES)
        await self._check("old")
        await self._stop(new)
        return await self._start("old", ())

    async def command(self, process, name, saga_ids):
        reader, writer = await asyncio.open_connection("127.0.0.1", process.port)
        with closing(writer):
            is_harm_expected = self.report.findings and (EDITS[self._case.edit].breaks or self._case.way == "revert")
            writer.write(json.dumps([name, saga_ids, 3 if is_harm_expected else 20]).encode() + b"\n")
            assert await reader.read() == b"done", process.log_text()

    async def _start(self, release, stages):
        arguments = [WORKER, str(self._folder / release), self._case.mode, self._target]
        process = Process(arguments, self._environment, self._folder / f"{release}.log", forked=True)
        self._stack.push_async_callback(process.kill)
        await process.start()
        await self.command(process, "begin", [f"{release}.{stage}" for stage in stages])
        return process

    async def _stop(self, process):
        assert await process.stop() == 0, process.log_text()

    async def _check(self, release):
        arguments = (self._folder / release, "check", "app.py", "--against", self._target, "--json")
        log = self._folder / "check.log"
        with log.open("w") as errors:
            process = await fork(WORKER, *arguments, environment=os.environ | self._environment, stderr=errors.fileno())
        output = b""
        while line := await process.stdout.readline():
            output += line
        code = await process.wait()
        assert output, log.read_text()
        report = json.loads(output)
        findings = report["findings"]
        assert code == bool(findings), output

        warnings = [warning for definition in report["definitions"] for warning in definition["warnings"]]
        about_signals = [warning["description"] for warning in warnings if warning["path"] == "signals"]
        (self._folder / journal.WARNINGS).write_text("\n".join(about_signals))
        self.report = Report(findings, set(journal.read(self._folder)), about_signals)


async def deploy(case, folder, databases):
    """Return the journal and the report of `amends check --against`."""
    Edit({}, base=EDITS[case.edit].base).write(folder / "old")
    EDITS[case.edit].write(folder / "new")
    async with AsyncExitStack() as stack:
        if case.mode == "replicas":
            node = coordinator(folder, **SETTINGS)
            stack.push_async_callback(node.kill)
            await node.start()
            target = node.address
        elif case.way == "rolling":  # Only PostgreSQL serves two embedded workers at once.
            name = databases.take()
            stack.callback(databases.give_back, name)
            target = databases.server.url(name)
        else:
            target = ledger_file(folder / "ledger.db")
        deployment = Deployment(case, folder, stack, target)
        remaining = await getattr(deployment, case.way)()
        (folder / journal.GATE).touch()
        await deployment.command(remaining, "finish", list(journal.read(folder)))
    return journal.read(folder), deployment.report

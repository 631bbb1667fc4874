"""Reads the runbooks from the guide, and runs their commands as an operator would."""

import asyncio
import json
import re
import shlex
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from urllib.request import urlopen

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from typer.testing import CliRunner

from amends.cli.app import app
from tests.coordinator.telemetry.queries import CHECKOUT
from tests.support.waiting import pause

RUNBOOKS = CHECKOUT / "docs" / "guides" / "alerts.md"
LOG_LINE = re.compile(r"^\d{4}-\d\d-\d\d \S+ \[.*\n", re.MULTILINE)
"""The CLI's captured output includes what a coordinator in the same process logs meanwhile."""
BOUND_S = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Runbook:
    """A section of docs/guides/alerts.md about one alert."""

    name: str
    text: str

    def blocks(self, language):
        for found in re.finditer(rf"^```{language}\n(.*?)^```$", self.text, re.MULTILINE | re.DOTALL):
            yield found[1]

    @property
    def commands(self):
        """Each line of its shell blocks, then each SQL statement."""
        return [*(line for block in self.blocks("sh") for line in block.splitlines()), *self.blocks("sql")]


def runbooks():
    sections = re.split(r"^(?=##+ )", RUNBOOKS.read_text("utf-8"), flags=re.MULTILINE)
    titled = ((re.match(r"## (Amends\w+)\n", section), section) for section in sections)
    return [Runbook(name=title[1], text=section) for title, section in titled if title is not None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Terminal:
    """Runs commands against one coordinator."""

    address: str
    ledger: Path
    metrics_port: int = 0

    async def run(self, command):
        words = shlex.split(command)
        match words:
            case ["amends", *arguments]:
                result = await asyncio.to_thread(CliRunner().invoke, app, [*arguments, "--coordinator", self.address])
                return LOG_LINE.sub("", result.output)
            case ["curl", "-s", "localhost:9464/metrics", "|", "grep", wanted]:
                return await self._grep_metrics(wanted)
            case ["grpcurl", "-plaintext", "-d", request, "localhost:7070", "grpc.health.v1.Health/Check"]:
                return await self._check_health(json.loads(request))
            case ["SELECT" | "UPDATE", *_]:
                return await asyncio.to_thread(self._execute, command)
        raise AssertionError(f"the test cannot run {command}")

    async def expect(self, command, pattern):
        """Repeat a command until its output matches, because metrics and health follow their cause with a delay."""
        end_s = asyncio.get_running_loop().time() + BOUND_S
        while not re.search(pattern, output := await self.run(command), re.MULTILINE):
            assert asyncio.get_running_loop().time() < end_s, f"{command} does not show {pattern}:\n{output}"
            await pause(0.05)

    async def _grep_metrics(self, wanted):
        def read():
            with urlopen(f"http://127.0.0.1:{self.metrics_port}/metrics", timeout=BOUND_S) as page:
                return page.read().decode()

        return "\n".join(line for line in (await asyncio.to_thread(read)).splitlines() if re.search(wanted, line))

    async def _check_health(self, request):
        async with grpc.aio.insecure_channel(self.address) as channel:
            check = health_pb2_grpc.HealthStub(channel).Check
            response = await check(health_pb2.HealthCheckRequest(**request), wait_for_ready=True, timeout=BOUND_S)
        return health_pb2.HealthCheckResponse.ServingStatus.Name(response.status)

    def _execute(self, statement):
        with closing(sqlite3.connect(self.ledger, timeout=BOUND_S)) as connection, connection:
            return "\n".join(" ".join(map(str, row)) for row in connection.execute(statement))

"""Reads the Dockerfile and stands in for a container runtime."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.processes import CHECKOUT, spawn_async

DEPLOY = CHECKOUT / "deploy"
TYPED_VALUES = Path(__file__).with_name("typed_values.yaml")
ALL_SECRETS = (
    "--set=tls.requireClientCertificates=true,tls.participants=true,encryption.secretName=k,files.secretName=f"
)


def find_tool(name):
    """Return the path of helm or docker-compose, or skip the test if the program is missing."""
    program = shutil.which(name, path=f"{CHECKOUT / '.tools/deploy/bin'}{os.pathsep}{os.environ['PATH']}")
    if program is None:
        pytest.skip(f"{name} is not installed; .ci/run gets it from conda-forge")
    return program


def run_tool(name, *arguments):
    """Return the output of helm or docker-compose."""
    done = subprocess.run([find_tool(name), *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise ValueError(done.stdout + done.stderr)
    return done.stdout


def instructions(stage, keyword):
    """Return the arguments of each such instruction in a Dockerfile stage and the stages that it extends."""
    stages = {}
    found = []
    for line in (DEPLOY / "Dockerfile").read_text().splitlines():
        word, _, rest = line.partition(" ")
        if word == "FROM":
            base, _, name = rest.split()
            found = stages[name] = list(stages.get(base, ()))
        elif word == keyword:
            found.append(rest)
    return stages[stage]


@asynccontextmanager
async def container(stage, arguments, environment, *, localize):
    """Run a stage's entry point on loopback. `localize` maps the container's addresses and paths to the test's."""
    program, *command = json.loads(instructions(stage, "ENTRYPOINT")[-1])
    command += arguments or json.loads(instructions(stage, "CMD")[-1])
    defaults = dict(each.split("=") for each in instructions(stage, "ENV") if each.startswith("AMENDS_"))
    async with spawn_async(
        Path(sys.executable).with_name(program),
        *(localize(part).replace("0.0.0.0", "127.0.0.1") for part in command),  # noqa: S104 - never bound
        env={name: localize(value) for name, value in (defaults | environment).items()},
        stdout=subprocess.PIPE,
    ) as process:
        yield process


async def listening(process):
    line = (await process.stdout.readline()).decode()
    assert line.startswith("listening on ")
    return line.split()[-1]

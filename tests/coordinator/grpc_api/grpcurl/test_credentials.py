"""Runs the guide's command against a coordinator with mutual TLS and tokens."""

import json
import os
from asyncio.subprocess import PIPE

import pytest

from tests.support.docs.pages import DOCS, blocks
from tests.support.processes import spawn_async
from tests.support.security import Site

pytestmark = [pytest.mark.grpcurl, pytest.mark.security]


async def test_guide_command_authenticates(grpcurl, tmp_path):
    (command,) = blocks(DOCS / "guides" / "grpcurl.md", "sh")
    async with Site(tmp_path).coordinator() as site:
        environment = {"PATH": f"{grpcurl.parent}:{os.defpath}", "AMENDS_TOKEN": site.tokens["viewer"]}
        command = command.replace("localhost:7070", site.address)
        async with spawn_async("sh", "-c", command, cwd=tmp_path, env=environment, stdout=PIPE) as process:
            output, _ = await process.communicate()
    assert json.loads(output) == {"authenticated": True, "name": "viewer", "roles": ["viewer"]}

"""Runs docs/guides/grpcurl.md and the README's command with a real grpcurl."""

import os

import pytest

from tests.coordinator.grpc_api.grpcurl.tool import prints_as_the_page
from tests.support.docs.pages import DOCS, README, TUTORIAL, blocks, matches
from tests.support.docs.terminal import Terminal

pytestmark = pytest.mark.timeout(120, func_only=True)  # the fixture may spend minutes building grpcurl


@pytest.mark.grpcurl
@pytest.mark.slow
def test_grpcurl_guide(grpcurl, tmp_path):
    if not prints_as_the_page(grpcurl):
        pytest.skip(f"the guide shows the output of grpcurl 1.9, and {grpcurl} is older")
    with Terminal(tmp_path) as terminal:
        terminal.environment["PATH"] += f"{os.pathsep}{grpcurl.parent}"
        terminal.copy(TUTORIAL)
        terminal.run("amends generate tickets.proto")
        terminal.follow(DOCS / "guides" / "grpcurl.md")
        assert "cash-17" in terminal.run("amends saga get t2 --json")

        _, command = blocks(README, "sh")
        _, answer = blocks(README, "text")
        assert matches(answer, terminal.run(command))

"""The CLI, the console and the client say what a queued saga waits for."""

import asyncio
import re
from datetime import timedelta

import httpx
import pytest
from typer.testing import CliRunner

from amends._client.rpc.notices import blocked_message
from amends.cli.app import app
from amends.cli.console.config import Config
from amends.cli.console.server import serve_console
from amends.errors import WaitTimeoutError
from tests.support.scenarios.backlog import HEAD, MAIL, METHOD, TAIL, backlog

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

RATE = "waits for the rate limit for test.Mail"
SLOT = f"waits for a slot for {METHOD} at mail"
MISLEADING = re.compile(r"next attempt|attempt 0|#0|retrying step|is in progress", re.IGNORECASE)


async def test_backlog_says_what_it_waits_for(tmp_path):
    async with backlog(tmp_path) as node, serve_console(Config(coordinator=node.address, port=0)) as url:

        async def cli(*arguments):
            result = await asyncio.to_thread(
                CliRunner().invoke, app, ["saga", *arguments, "--coordinator", node.address]
            )
            assert result.exit_code == 0, result.output
            return result.stdout

        async def page(path):
            async with httpx.AsyncClient(base_url=url, trust_env=False, timeout=30) as http:
                return (await http.get(path)).raise_for_status().text

        assert not (await node.client.get(TAIL)).intents

        for saga_id, wait in ((HEAD, RATE), (TAIL, SLOT)):
            with pytest.raises(WaitTimeoutError, match=f"it {wait}; wait again"):
                await node.client.handle(MAIL, saga_id).wait(timeout=timedelta(milliseconds=10))
            assert not blocked_message(await node.client.get(saga_id))
            for text in (await cli("get", saga_id), await page(f"/sagas/{saga_id}")):
                assert wait in text
                assert not MISLEADING.search(text)

        assert SLOT in await cli("list", "--limit", "3")
        assert SLOT.removeprefix("w") in await page("/sagas")
        assert "mail-" not in await cli("list", "--stalled-for", "1ms")
        assert RATE in await cli("retry", HEAD)

"""An encrypted cluster of 0.11.0 upgrades one node at a time, and its definitions are encrypted afterwards."""

import asyncio
import os
import subprocess
import sys

import pytest

from tests.support.ledger.servers import ask
from tests.support.release import call_under, migrate, python_path
from tests.support.scenarios.processes import coordinator
from tests.system.compatibility.cards import begin, finish

pytestmark = [pytest.mark.compatibility, pytest.mark.slow, pytest.mark.security]

PLAINTEXT = "SELECT name FROM saga_definition WHERE position('names.Cards'::bytea IN content) > 0"


async def command(*arguments, **settings):
    line = [sys.executable, "-m", "amends.cli", *arguments]
    return await asyncio.to_thread(subprocess.run, line, env=os.environ | settings, capture_output=True, text=True)


async def test_rolling_upgrade_with_encryption(postgres_database, release_0_11_0, running, tmp_path):
    keys = tmp_path / "keys"
    keys.write_text((await command("key", "create")).stdout)
    settings = {"AMENDS_LEDGER_URL": postgres_database, "AMENDS_ENCRYPTION_KEY_FILE": str(keys)}
    old_path = python_path(release_0_11_0)

    await migrate(postgres_database, old_path)
    old = await running(coordinator(tmp_path, PYTHONPATH=old_path, **settings))
    await call_under(release_0_11_0, begin, old.address, "begun-at-old")

    await migrate(postgres_database, "")
    new = await running(coordinator(tmp_path, **settings))
    await begin(new.address, "begun-at-new")
    await begin(new.address, "ends-last")

    assert "upgrade every node first" in (await command("key", "reencrypt", **settings)).stderr
    assert await call_under(release_0_11_0, finish, old.address, "begun-at-new") == "default"

    assert await old.stop() == 0
    assert ask(postgres_database, PLAINTEXT)
    reencrypted = await command("key", "reencrypt", **settings)
    assert reencrypted.returncode == 0, reencrypted.stderr
    assert not ask(postgres_database, PLAINTEXT)

    await new.stop()
    await new.start()
    assert await finish(new.address, "begun-at-old") == "default"
    assert await finish(new.address, "ends-last") == "default"

    with pytest.raises(AssertionError, match="upgrade amends"):
        await old.start()

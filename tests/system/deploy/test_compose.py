"""deploy/compose.yaml, as `docker-compose config` renders it."""

import json
import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.support.processes import free_port
from tests.system.deploy.containers import DEPLOY, container, listening, run_tool

pytestmark = pytest.mark.deploy


@pytest.fixture(scope="module")
def services():
    rendered = run_tool("docker-compose", "-f", DEPLOY / "compose.yaml", "--profile=tools", "config", "--format=json")
    return json.loads(rendered)["services"]


def test_mounts_exist_and_ports_stay_on_loopback(services):
    mounts = [each for service in services.values() for each in service.get("volumes", ()) if each["type"] == "bind"]
    assert {Path(mount["source"]).is_file() for mount in mounts} == {True}
    assert {port["host_ip"] for service in services.values() for port in service.get("ports", ())} == {"127.0.0.1"}


def test_each_participant_advertises_its_own_container(services):
    for name in ("orders", "inventory", "shipping", "notifications", "payments"):
        host = services[name].get("network_mode", name).removeprefix("service:")
        assert f"--host={host}" in services[name]["command"]


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_rendered_commands_run_the_shop(services, postgres_database, tmp_path):
    database = "postgresql://{POSTGRES_USER}:{POSTGRES_PASSWORD}@postgres:5432/{POSTGRES_USER}"
    assert services["migrate"]["environment"]["AMENDS_LEDGER_URL"] == database.format(
        **services["postgres"]["environment"]
    )
    local = {
        "^postgresql:.*": postgres_database,
        "^http:.*": "",
        "^7070$": "0",
        r"\b8080$": str(free_port()),
        "--host=.*": "--host=127.0.0.1",
        "=/data$": f"={tmp_path}",
    }

    def localize(text):
        for pattern, replacement in local.items():
            text = re.sub(pattern, replacement, text)
        return text

    async def start(name):
        service = services[name]
        stage, environment = service["build"]["target"], service.get("environment", {})
        return await cleanup.enter_async_context(container(stage, service["command"], environment, localize=localize))

    async with AsyncExitStack() as cleanup:
        assert await (await start("migrate")).wait() == 0
        for name, node in {name: await start(name) for name in ("node-1", "node-2")}.items():
            local[f"{name}:7070"] = await listening(node)
        for name in ("cards", "orders", "inventory", "shipping", "notifications", "payments"):
            await start(name)
        output = await (await start("place-orders")).stdout.read()
    assert output.decode().split()[1::2] == ["Committed", "Compensated"]

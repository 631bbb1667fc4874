"""deploy/compose.yaml, as `docker-compose config` renders it."""

import json
import re
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

import httpx
import pytest

from tests.support.processes import free_port
from tests.system.deploy.containers import DEPLOY, container, listening, run_tool
from tests.system.deploy.image import Images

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
    await run_shop(services, container, postgres_database, data=tmp_path)


@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
async def test_built_images_run_the_shop_as_their_user(services, postgres_database):
    # `tmp_path` is inside the build context, and pytest would keep its gigabytes.
    with tempfile.TemporaryDirectory() as folder:
        images = Images(folder)
        await run_shop(services, images.container, postgres_database, data="/data")
        assert {file.stat().st_uid for file in (images.roots["shop"] / "data").iterdir()} == {10001}


async def run_shop(services, container, postgres_database, *, data):
    """Run each of our services with `container`, place two orders, and find them in the console."""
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
        r"^0\.0\.0\.0$": "127.0.0.1",
        "=7080$": "=0",
        "=/data$": f"={data}",
    }

    def localize(text):
        for pattern, replacement in local.items():
            text = re.sub(pattern, replacement, text)
        return text

    async def start(name):
        service = services[name]
        stage = service["build"]["target"]
        environment = service.get("environment", {})
        return await cleanup.enter_async_context(container(stage, service["command"], environment, localize=localize))

    async with AsyncExitStack() as cleanup:
        assert await (await start("migrate")).wait() == 0
        for name, node in {name: await start(name) for name in ("node-1", "node-2")}.items():
            local[f"{name}:7070"] = await listening(node)
        for name in ("cards", "orders", "inventory", "shipping", "notifications", "payments"):
            await start(name)
        console = await start("console")

        output = await (await start("place-orders")).stdout.read()
        outcomes = dict(line.split() for line in output.decode().splitlines())
        assert list(outcomes.values()) == ["Committed", "Compensated"]

        async with httpx.AsyncClient(base_url=await listening(console), timeout=60, trust_env=False) as browser:
            page = await browser.get("/sagas")
        assert all(saga_id in page.text for saga_id in outcomes)

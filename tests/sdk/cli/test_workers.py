"""`amends serve --workers` and `amends node list`."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from amends.cli.app import app
from amends_coordinator.grpc_api.server import CannotListenError, reserve_port
from amends_coordinator.settings import Settings, SettingsError
from amends_coordinator.workers import _worker_settings
from tests.support.ledger.servers import ask
from tests.support.processes import free_port, spawn
from tests.support.waiting import eventually_blocking

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="several workers need Linux")

SERVE = [sys.executable, "-m", "amends.cli", "serve", "--port", "0", "--workers", "2", "--ledger-url"]
URL = "postgresql:///unused"


def serving(url):
    environment = {**os.environ, "AMENDS_NODE_NAME": "web", "AMENDS_HEALTH_PORT": str(free_port())}
    return spawn([*SERVE, url], stdout=subprocess.PIPE, text=True, env=environment, stop=signal.SIGTERM)


def worker_pids(supervisor):
    children = Path(f"/proc/{supervisor.pid}/task/{supervisor.pid}/children").read_text().split()
    return [int(pid) for pid in children if "spawn_main" in Path(f"/proc/{pid}/cmdline").read_text()]


@pytest.mark.slow
def test_workers_share_a_port_restart_and_stop(postgres_ledger, runner):
    def listed(*options):
        result = runner.invoke(app, ["node", "list", "--coordinator", address, *options])
        return result.stdout if result.exit_code == 0 else ""

    def states():
        return [line.split()[1] for line in listed().splitlines()]

    with serving(postgres_ledger) as supervisor:
        address = supervisor.stdout.readline().removeprefix("listening on ").strip()
        assert sorted(node["nodeId"][:5] for node in json.loads(listed("--json"))["nodes"]) == ["web-0", "web-1"]
        with pytest.raises(CannotListenError, match="already taken"):
            reserve_port("127.0.0.1", int(address.split(":")[1]))

        os.kill(worker_pids(supervisor)[0], signal.SIGTERM)
        eventually_blocking(lambda: listed("--all").count("web-") == 3, what="the worker restarts", bound_s=90)
        # A connection may still reach the worker that is leaving the shared port.
        eventually_blocking(lambda: states() == ["STATE", "active", "active"], what="both workers are active")
        eventually_blocking(lambda: listed("--all").count("fenced") == 1, what="the old worker is fenced")

        supervisor.terminate()
        assert supervisor.stdout.read() == ""
        assert supervisor.wait() == 0

    assert ask(postgres_ledger, "SELECT released FROM node") == [(True,)] * 3


@pytest.mark.exhaustive
def test_workers_drain_when_the_supervisor_is_killed(postgres_ledger):
    with serving(postgres_ledger) as supervisor:
        assert supervisor.stdout.readline().startswith("listening on ")
        supervisor.kill()
        supervisor.stdout.read()  # The workers hold the pipe until they exit.
    assert ask(postgres_ledger, "SELECT released FROM node") == [(True,)] * 2


@pytest.mark.exhaustive
def test_a_failed_first_start_ends_the_command(postgres_database):
    done = subprocess.run([*SERVE, postgres_database], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stdout == ""
    assert "run `amends migrate`" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"workers": 0}, "greater than or equal to 1"),
        ({"ledger_url": "sqlite:///a.db"}, "need a postgresql://"),
        ({"ledger_url": "memory:"}, "need a postgresql://"),
        ({"prometheus_port": 7069}, "ports 7069 to 7070"),
        ({"prometheus_port": 65_535}, "ports 65535 to 65536"),
    ],
)
def test_invalid_settings(settings, message):
    with pytest.raises(SettingsError, match=message):
        Settings.load(**{"workers": 2, "ledger_url": URL, **settings})


def test_each_worker_has_its_own_metrics_port():
    settings = Settings.load(workers=2, ledger_url=URL, prometheus_port=9464)
    assert [_worker_settings(settings, index, 7070).prometheus_port for index in range(2)] == [9464, 9465]

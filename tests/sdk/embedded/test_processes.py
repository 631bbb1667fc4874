"""Embedded mode in processes that are inspected, forked, interrupted and killed."""

import os
import re
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import httpx
import pytest

import amends
from amends import SyncSagaClient
from tests.sdk.embedded.shop import (
    BOUND,
    QUICK,
    SERVICES,
    Order,
    buy,
    calls,
    files_in,
    hung_process,
    tcp_listeners,
)
from tests.support.docs.terminal import TIMEOUT_S, Terminal
from tests.support.processes import CHECKOUT, spawn
from tests.support.waiting import eventually_blocking

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

PROGRAM = "python -m tests.sdk.embedded.programs"
GUNICORN = "gunicorn tests.sdk.embedded.wsgi --bind 127.0.0.1:7300 --workers 2"
GREEN = """
from gevent import monkey
monkey.patch_all(%s)
import amends
for use in (lambda: amends.SyncSagaClient("localhost:7070").get("x"), lambda: amends.embedded_sync("sqlite:///a.db")):
    try:
        use()
    except amends.UnsupportedRuntimeError as error:
        print(error)
"""


@pytest.fixture
def terminal(tmp_path, url):
    with Terminal(tmp_path) as terminal:
        folder = str(tmp_path)
        terminal.environment |= {
            "PYTHONPATH": str(CHECKOUT),
            "LEDGER_URL": url,
            "HOME": folder,
            "XDG_RUNTIME_DIR": folder,
        }
        yield terminal


def test_script_opens_no_port_changes_no_global_state_and_prints_nothing(terminal, url):
    """The environment is that of a server and of an application with its own telemetry."""
    terminal.environment |= {
        "AMENDS_PORT": "tcp://127.0.0.1:7070",
        "AMENDS_HEALTH_PORT": str(terminal.ports[7101]),
        "AMENDS_PROMETHEUS_PORT": str(terminal.ports[7300]),
        "AMENDS_WORKERS": "4",
        "AMENDS_AUTH_FILE": "missing.toml",
        "AMENDS_TLS_CERT_FILE": "missing.pem",
        "AMENDS_LOG_LEVEL": "debug",
        "AMENDS_LEDGER_URL": "memory:",
        "OTEL_METRICS_EXPORTER": "prometheus",
        "OTEL_TRACES_EXPORTER": "console",
    }

    assert terminal.run(f"{PROGRAM} leave_no_trace {url}") == ""


def test_saga_resumes_after_sigkill_although_a_forked_child_lives(terminal, url, tmp_path):
    """L1: the next process has never seen the definition, and does not repeat the finished step."""
    command = [sys.executable, *PROGRAM.split()[1:], "fork_and_hang", url]
    with spawn(command, cwd=tmp_path, env=terminal.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as first:
        assert all(b"after the fork" in first.stdout.readline() for _ in range(2))
        eventually_blocking(lambda: hung_process(tmp_path / "gate"), what="the payment is in flight")
        first.kill()
        first.wait()
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(tmp_path)
            with amends.embedded_sync(url, services=SERVICES, settings=QUICK) as client:
                assert type(client.handle("buy", "killed").wait(BOUND)) is amends.Committed

    assert calls == []


def test_ctrl_c_finishes_the_step_and_closes_the_ledger(terminal, url, tmp_path, sockets):
    job = terminal.start(f"{PROGRAM} interrupt {url}")
    assert job.process.wait(TIMEOUT_S) in {-signal.SIGINT, 1}  # CPython forgets the signal if a thread calls exec()
    output = job.output
    assert output.count("Traceback") == 1
    assert output.splitlines()[-1] == "KeyboardInterrupt"
    assert files_in(sockets) == []
    with closing(sqlite3.connect(tmp_path / "sagas.db")) as ledger:
        assert ledger.execute("SELECT released FROM node").fetchall() == [(1,)]
        assert ledger.execute("SELECT state FROM intent WHERE step = 'linger'").fetchall() == [("SUCCEEDED",)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", ["sync", "async", "server", "to_thread"])
def test_ctrl_c_does_not_wait_for_a_stuck_thread(terminal, url, tmp_path, form):
    job = terminal.start(f"{PROGRAM} interrupt_stuck_step {url} {form}")
    assert job.process.wait(TIMEOUT_S) in ({0} if form == "server" else {-signal.SIGINT, 1}), job.output
    assert "never retrieved" not in job.output
    with closing(sqlite3.connect(tmp_path / "sagas.db")) as ledger:
        assert ledger.execute("SELECT released FROM node").fetchall() == [(1,)]
        assert ledger.execute("SELECT state FROM intent").fetchall() == [("PENDING",)]


@pytest.mark.exhaustive
def test_django_workers_call_their_own_services_and_replace_each_other(terminal, postgres_database, tmp_path):
    """L1: the surviving worker finishes a killed worker's saga, and the CLI's address then leads to it."""
    terminal.environment["LEDGER_URL"] = postgres_database
    server = terminal.start(GUNICORN)
    terminal.callback(server.process.wait, TIMEOUT_S)
    terminal.callback(server.process.terminate)
    terminal.callback(server.process.send_signal, signal.SIGCONT)
    server.wait_until(lambda: server.output.count("is ready") == 2, "two workers")

    workers = set(map(int, re.findall(r"worker (\d+) is ready", server.output)))
    assert [tcp_listeners(pid) for pid in workers] == [{terminal.ports[7300]}] * 2

    with httpx.Client(timeout=TIMEOUT_S, trust_env=False) as http:
        answers = [http.get(f"http://{terminal.address(7300)}/order").json() for _ in range(6)]
    assert all(answer["view"] == answer["step"] for answer in answers)

    with SyncSagaClient(amends.embedded_address(postgres_database)) as client:
        handle = client.start(buy, Order(gate=str(tmp_path / "gate")))
        eventually_blocking(lambda: hung_process(tmp_path / "gate"), what="the payment is in flight")
        server.process.send_signal(signal.SIGSTOP)  # so that it starts no third worker
        os.kill(killed := hung_process(tmp_path / "gate"), signal.SIGKILL)
        assert {handle.result(BOUND).pid} == workers - {killed}

    server.process.terminate()
    server.process.send_signal(signal.SIGCONT)
    assert "Traceback" not in server.finish()


def test_gunicorn_refuses_to_start_with_gevent(terminal):
    assert "gthread" in terminal.run(f"{GUNICORN} --workers 1 --worker-class gevent", 3)


def test_first_request_fails_with_advice_if_gunicorn_preloads(terminal, url):
    terminal.environment["LEDGER_URL"] = url
    server = terminal.start(f"{GUNICORN} --workers 1 --preload")
    terminal.callback(server.process.terminate)
    server.wait_until(lambda: "Booting worker" in server.output, "the worker")

    with httpx.Client(timeout=TIMEOUT_S, trust_env=False) as http:
        assert http.get(f"http://{terminal.address(7300)}/order").status_code == 500

    server.process.terminate()
    assert "start embedded mode after the fork (no --preload)" in server.finish()


@pytest.mark.parametrize(("options", "patched"), [("", "threading"), ("thread=False", "selectors")])
def test_gevent_is_refused_at_once(terminal, options, patched):
    terminal.write("green.py", GREEN % options)
    assert terminal.run("python green.py").count(f"gevent has monkey-patched {patched}") == 2


def test_missing_extra(terminal):
    program = "import sys, amends; sys.modules['sqlalchemy'] = None; amends.embedded_sync('sqlite:///a.db')"
    assert "amends[coordinator]" in terminal.run(f'python -c "{program}"', 1).splitlines()[-1]


def test_coordinator_lives_as_long_as_the_replacement_child_of_a_pool(terminal, url, tmp_path):
    command = [sys.executable, *PROGRAM.split()[1:], "replace_pool_child", url]

    output = subprocess.check_output(command, cwd=tmp_path, env=terminal.environment, text=True, timeout=TIMEOUT_S)

    assert output == "Compensated\n"

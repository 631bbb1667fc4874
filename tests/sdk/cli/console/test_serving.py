"""Starting the console: its options, and `amends dev` and `amends console` from an installed wheel."""

import re
import signal
import subprocess
import sys
import sysconfig
import zipfile

import httpx
import pytest

from amends.cli.console.app import VIEWS
from amends.cli.console.config import Config
from amends.cli.operator.errors import CommandError
from tests.support.processes import CHECKOUT, spawn

pytestmark = pytest.mark.console


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"host": "::"}, "needs HTTPS"),
        ({"host": "console.test"}, "needs HTTPS"),
        ({"public_url": "http://console.test"}, "needs HTTPS"),
        ({"public_url": "https://console.test/amends"}, "without a path"),
        ({"trace_url": "javascript:{trace_id}"}, "Invalid --trace-url"),
    ],
)
def test_unsafe_options_are_rejected(options, message):
    with pytest.raises(CommandError, match=message):
        Config(coordinator="localhost:7070", **options)


@pytest.mark.slow
def test_console_runs_from_a_wheel_outside_the_checkout(tmp_path):
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=CHECKOUT, check=True
    )
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        wheel.extractall(tmp_path)
    # -S skips the .pth file that points at the checkout. Only dependencies come from the test environment.
    amends = [sys.executable, "-S", "-m", "amends.cli"]
    env = {"PYTHONPATH": sysconfig.get_path("purelib")}
    options = {"cwd": tmp_path, "env": env, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with spawn([*amends, "dev", "--port", "0"], **options) as dev, httpx.Client(trust_env=False, timeout=30) as client:
        address = re.search(r"listening on ([\d.:]+)", dev.stdout.readline())[1]
        url = next(line.split()[-1] for line in dev.stdout if line.startswith("console at "))
        assets = re.findall(r'"(/static/[^"]+)"', client.get(url).text)
        for path in (*(each for each in VIEWS if "{" not in each), *assets, "/static/htmx-LICENSE"):
            assert client.get(url + path).status_code == 200, path

        shared = ["console", "--port", "0", "--coordinator", address, "--public-url", "https://Console.test:443/"]
        with spawn([*amends, *shared], **options) as console:
            url = console.stdout.readline().split()[-1]
            refused = client.get(url, headers={"host": "console.test"})
            assert "needs a coordinator with authentication" in refused.text
            assert "Secure" in refused.headers["set-cookie"]
            dev.send_signal(signal.SIGINT)
            assert "Traceback" not in dev.stdout.read()
            assert dev.wait() == 0
            assert "Coordinator unavailable" in client.get(url).text
            console.terminate()
            assert "Traceback" not in console.stdout.read()
            assert console.wait() == 0


@pytest.mark.exhaustive
def test_demo_leaves_sagas_in_every_state():
    command = [sys.executable, "-m", "tools.demos.shop", "--console"]
    with spawn(command, stop=signal.SIGTERM, stdout=subprocess.PIPE, text=True) as demo:
        url = next(line.split()[-1] for line in demo.stdout if line.startswith("console at "))
        with httpx.Client(base_url=url.partition("/?")[0], trust_env=False, timeout=30) as client:
            states = set(re.findall(r'data-state="(\w+)"', client.get("/sagas").text))
            assert states >= {"RUNNING", "COMMITTED", "COMPENSATING", "COMPENSATED", "COMPENSATION_FAILED"}
            assert "approved&#34;: false" in client.get("/sagas/gift-3/signal?step=approval").text
        demo.send_signal(signal.SIGINT)
        assert "inconsistent=0" in demo.stdout.read()
        assert demo.wait() == 0

"""The pytest plugin, run in a separate pytest process."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CHECKOUT = Path(__file__).resolve().parents[4]

TESTS = """
import pytest
from amends.testing import FaultMatrix
from bank.saga import transfer
from tests.support.faults.bank_world import RENT, BankWorld


class LeakyWorld(BankWorld):
    async def check(self, end):
        assert self._scalar("bank-a", "SELECT minor_units FROM account") == 0, "money is gone"


@pytest.mark.fault_matrix(FaultMatrix(transfer, input=RENT, world=LeakyWorld), every=2)
def test_money(fault_case):
    fault_case.run()
"""


MISUSED = """

@pytest.mark.parametrize("day", ["mon::day", "tuesday"])
@pytest.mark.fault_matrix(FaultMatrix(transfer, input=RENT, world=LeakyWorld), every=1_000)
def test_on(fault_case, day):
    fault_case.run()


@pytest.mark.fault_matrix(FaultMatrix(transfer, input=RENT, world=LeakyWorld), every=1_000)
def test_forgets(fault_case):
    fault_case.run


class TestSkipped:
    @pytest.mark.fault_matrix(FaultMatrix(transfer, input=RENT, world=LeakyWorld), every=1_000)
    def test_today(self, fault_case):
        pytest.skip("not today")
"""

SEVERAL = """

@pytest.mark.fault_matrix(FaultMatrix(transfer, input=RENT, world=LeakyWorld))
@pytest.mark.fault_matrix(FaultMatrix(transfer, input=RENT, world=BankWorld))
def test_both(fault_case):
    fault_case.run()
"""

EVERY_NONE = """

@pytest.mark.fault_matrix(FaultMatrix(transfer, input=RENT, world=BankWorld), every=0)
def test_none(fault_case):
    fault_case.run()
"""

SKIPS_A_STEP = """
import pytest
from tests.sdk.testing.matrix.sales import sales


@pytest.mark.fault_matrix(sales())
def test_sale(fault_case):
    fault_case.run()
"""


def run_pytest(folder: Path, *options: str, tests: str = TESTS) -> str:
    (folder / "test_money.py").write_text(tests)
    (folder / "pytest.ini").write_text("[pytest]\n")  # isolate it from any enclosing project
    paths = [str(CHECKOUT / part) for part in ("coordinator", "sdk", "participants", "tests/protos", ".")]
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-p", "amends.testing.plugin", *options]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=110, check=False
    )
    return done.stdout + done.stderr


def test_each_case_is_a_test_with_a_replay_command(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "-v", "-k", "debit and action and lost and not always and not then", "--fault-seed=7")
    name = "test_money.py::test_money[transfer/debit/action/reply-lost]"
    assert f"{name} FAILED" in output, output
    assert "transfer/debit/action/request-lost]" not in output
    for part in (
        "step    debit, action",
        "fault   the work is done, and the first reply is lost",
        "World.check: AssertionError: money is gone",
        "timeline, in virtual seconds (seed 7)",
        "debit/action #1 SUCCEEDED",
        f"replay  python -m pytest '{name}' --fault-seed=7",
    ):
        assert part in output, output


def test_unrun_case_fails_and_replay_includes_other_parameters(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "-v", "-k", "test_on or forgets or today", tests=TESTS + MISUSED)
    assert "test_forgets[transfer/no-fault] FAILED" in output, output
    assert "the case was not run: call fault_case.run()" in output
    assert "test_today[transfer/no-fault] SKIPPED" in output
    for day in ("mon::day", "tuesday"):
        assert f"replay  python -m pytest 'test_money.py::test_on[transfer/no-fault-{day}]' --fault-seed=0" in output, (
            output
        )


def test_summary_has_unfired_faults_and_calls_that_no_case_runs(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "-k", "no-fault or wrap/action/soft-abort", tests=SKIPS_A_STEP)
    assert "1 passed, 1 skipped" in output, output
    assert "1 skipped because the fault was never triggered" in output
    assert "no case of test_sale runs: wrap/action, wrap/compensation" in output


SKIPS_A_SLEEP = """
import pytest
from tests.sdk.testing.visits import ALONE


@pytest.mark.fault_matrix(ALONE)
def test_visit(fault_case):
    fault_case.run()
"""


def test_summary_has_each_warning_once(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "-k", "no-fault or greet/action/reply-lost", tests=SKIPS_A_SLEEP)
    assert "2 passed" in output, output
    assert output.count("warning: step 'rest' of saga 'visit' did not sleep") == 1, output


def test_multiple_matrices_and_zero_stride_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "test_stride.py").write_text(TESTS + EVERY_NONE)
    output = run_pytest(tmp_path, "--collect-only", tests=TESTS + SEVERAL)
    assert "test_both is marked with several matrices: write a test for each" in output, output
    assert "test_none: every must be a positive integer, got 0" in output, output


def test_plugin_imports_no_heavy_modules() -> None:
    """pytest loads the plugin in every project that has the SDK."""
    loaded = subprocess.run(
        [sys.executable, "-c", "import sys, amends.testing.plugin; print([m for m in sys.modules])"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    for heavy in ("grpc", "google.protobuf", "sqlalchemy", "amends_coordinator", "amends.testing._matrix.matrix"):
        assert f"'{heavy}'" not in loaded


NEEDS_A_FIXTURE = """
import pytest
from amends.testing import FaultMatrix
from bank.saga import transfer
from tests.support.faults.bank_world import RENT, BankWorld


@pytest.fixture(autouse=True)
def test_database(): ...


def world():
    print("the world was created")
    return BankWorld()


@pytest.mark.fault_matrix(FaultMatrix(transfer, input=RENT, world=world))
def test_money(fault_case):
    fault_case.run()
"""


def test_world_is_not_created_before_its_fixtures(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "--collect-only", "-s", tests=NEEDS_A_FIXTURE)
    assert "transfer/discovered-cases" in output
    assert "the world was created" not in output


RESET_BY_A_FIXTURE = """
from contextlib import nullcontext
import pytest
from amends import Committed
from amends.testing import FaultMatrix
from tests.sdk.testing.office import Order, office_of

holds = {}
office, sale = office_of(int, holds)


@pytest.fixture(autouse=True)
def empty_tables():
    holds.clear()


class Theatre:
    def participants(self):
        return {"office": [office]}

    async def check(self, end):
        await self.check_all([end])

    async def check_all(self, ends):
        assert sum(holds.values()) == sum(isinstance(end, Committed) for end in ends)


def theatre():
    return nullcontext(Theatre())


def emptied_theatre():
    holds.clear()
    return theatre()


@pytest.mark.fault_matrix(FaultMatrix(sale, input=Order(), world=theatre))
def test_one(fault_case):
    fault_case.run()


@pytest.mark.fault_matrix(FaultMatrix.concurrent(sale, inputs=[Order(), Order()], world=theatre), every=100)
def test_two(fault_case):
    fault_case.run()


@pytest.mark.fault_matrix(FaultMatrix.concurrent(sale, inputs=[Order(), Order()], world=emptied_theatre), every=100)
def test_emptied(fault_case):
    fault_case.run()
"""


def test_case_of_several_runs_is_skipped_if_only_a_fixture_resets_the_world(tmp_path: Path) -> None:
    selected = "no-fault or discovered-cases or reserve/action/duplicate-on-two"
    output = run_pytest(tmp_path, "-k", selected, tests=RESET_BY_A_FIXTURE)
    assert "2 passed, 3 skipped" in output, output
    for name in ("test_one", "test_two"):
        assert f"{name}: races and discovered cases were skipped" in output
    assert "never triggered" not in output

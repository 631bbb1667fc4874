"""CI's parts and turns leave nothing out and keep to their budget, and a change selects the tests that cover it."""

import subprocess
import sys
from collections import Counter

import pytest
import yaml

from tests.support.processes import CHECKOUT
from tools.ci import changes, durations, plans, runner
from tools.ci.imports import all_modules
from tools.ci.jobs import BUDGET, SETTINGS, Job, estimate_s, programs_of, rotating_jobs, stage_jobs

PARTS = plans.parts(BUDGET["parts"])
TURNS = range(1, BUDGET["turns"] + 1)
STAGES = SETTINGS["stages"]
OVER_BUDGET = "make some test cheaper, and measure it again with `make durations`"

REQUIRED_COMMANDS = (
    "make demo",
    "make test 2>",
    "make -j3 --output-sync check",
    "make dist",
    "make check-github",
    "make bench-cost",
    "make chaos ARGS=--short",
    "make redeploy ARGS='--every 41'",
    "make soak ARGS=--short",
    "make soak ARGS='--backlog --short'",
    "make soak ARGS='--contention --short'",
    "make trace-demo",
    "WALLET_POSTGRES_URL make -j2 --output-sync wallet-demo billing-demo",
    "BILLING_POSTGRES_URL make -j2 --output-sync wallet-demo billing-demo",
    "make documented-programs ARGS=--sample",
    "make test-mysql",
    "--sample '[a-l]*.*' batching http_api",
    "--sample '[!a-l]*.*' locks saga_functions",
    "make generated SEEDS=45",
    "make docs",
)


def test_every_module_has_a_recorded_duration():
    unrecorded = sorted(set(all_modules()) - set(durations.read()))

    assert not unrecorded, f'run make durations ARGS="{" ".join(unrecorded)}"'


@pytest.mark.parametrize("number", range(1, BUDGET["parts"] + 1))
def test_part_keeps_to_its_budget(number):
    assert estimate_s(PARTS[number - 1]) <= BUDGET["part_s"], OVER_BUDGET


@pytest.mark.parametrize("turn", TURNS)
def test_turn_leaves_time_for_the_latest_changes(turn):
    assert estimate_s(plans.default_run(turn, [])) <= BUDGET["run_s"] - BUDGET["changes_s"], OVER_BUDGET


def test_changes_fill_the_budget_and_do_not_exceed_it():
    wanted = changes.ranked_jobs({"coordinator/amends_coordinator/engine/engine.py": 1})

    assert BUDGET["run_s"] - 30 < estimate_s(plans.default_run(1, wanted)) <= BUDGET["run_s"]


def test_parts_together_run_every_tier_of_every_module_once():
    runs = Counter()
    for job in (job for part in PARTS for job in part):
        if job.tier:
            runs[job.name, job.tier] += 1
            continue
        covered = [module for module in all_modules() if module.startswith(tuple(STAGES[job.name].get("covers", ())))]
        runs.update((module, tier) for module in covered for tier in ("slow", "exhaustive"))
        runs.update((module, "fast") for module in all_modules() if job.name == "fast")

    assert runs == {(module, tier): 1 for module in all_modules() for tier in durations.TIERS}


@pytest.mark.parametrize("command", REQUIRED_COMMANDS)
def test_parts_together_run_every_stage_once(command):
    scripts = [STAGES[job.name]["run"] for part in PARTS for job in part if not job.tier]

    assert sum(script.count(command) for script in scripts) == 1


def test_turns_together_have_each_job_that_does_not_always_run_once():
    jobs = [*stage_jobs("always"), *(job for turn in plans.turns() for job in turn)]

    assert sorted(jobs) == sorted(job for part in PARTS for job in part)


def test_hosted_workflow_runs_every_part():
    job = yaml.safe_load((CHECKOUT / ".github/workflows/ci.yml").read_text("utf-8"))["jobs"]["part"]

    assert job["strategy"]["matrix"]["number"] == list(range(1, BUDGET["parts"] + 1))
    assert job["steps"][-1]["run"] == f".ci/run --part ${{{{ matrix.number }}}}/{BUDGET['parts']}"


def collected(*options):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options]
    output = subprocess.check_output(command, cwd=CHECKOUT, text=True)
    return [line for line in output.splitlines() if "::" in line]


def test_jobs_of_a_module_divide_its_cases(tmp_path):
    """The module has cases in each tier, and the conftest.py of its folder decides on some."""
    module = "tests/sdk/outbox/test_publish.py"
    selection = tmp_path / "modules.txt"

    by_tier = []
    for tier in durations.TIERS:
        selection.write_text(runner.selection_of([Job(module, tier, 0, frozenset())]), "utf-8")
        by_tier.append(collected(f"--modules-from={selection}", "tests/sdk/outbox"))

    assert all(by_tier)
    assert by_tier[-1] == collected(module, "-m", "exhaustive")
    assert sorted(case for cases in by_tier for case in cases) == sorted(collected(module))


@pytest.mark.parametrize(
    ("path", "module"),
    [
        ("coordinator/amends_coordinator/core/guards/outcomes.py", "tests/verification/model/test_explore.py"),
        (
            "coordinator/amends_coordinator/ledger/sql/migrations/versions/revision_0010.py",
            "tests/system/compatibility/test_ledger_upgrade.py",
        ),
        ("docs/guides/schedules.md", "tests/system/docs/test_schedules.py"),
        ("docs/guides/grpcurl.md", "tests/coordinator/grpc_api/grpcurl/test_guide.py"),
        ("README.md", "tests/system/docs/test_examples.py"),
        ("docs/tutorial/application.md", "tests/system/docs/test_tutorial.py"),
        ("tests/sdk/outbox/test_kafka.py", "tests/sdk/outbox/test_kafka.py"),
        ("tests/support/pgbouncer.py", "tests/coordinator/ledger/sql/test_pgbouncer.py"),
    ],
)
def test_latest_change_selects_its_test_in_every_turn(path, module):
    older = {"sdk/amends/_functions/api.py": 2, "tests/support/waiting.py": 3, "requirements/dev.txt": 4}
    wanted = changes.ranked_jobs(older | {path: 1})

    for turn in TURNS:
        assert (module, "slow") in [(job.name, job.tier) for job in plans.default_run(turn, wanted)]


def test_changes_are_the_uncommitted_files_and_those_of_the_latest_commits(tmp_path, monkeypatch):
    monkeypatch.setattr(changes, "CHECKOUT", tmp_path)
    changes.git("init", "--quiet")
    for name in ("old.py", "edited.py", "latest.py"):
        (tmp_path / name).touch()
        changes.git("add", name)
        changes.git("-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--quiet", "-m", name)

    (tmp_path / "edited.py").write_text("pass")
    (tmp_path / "new.py").touch()

    assert changes.changed_paths() == {"old.py": 3, "edited.py": 1, "latest.py": 1, "new.py": 1}


def test_every_suite_names_source_and_jobs_that_exist():
    for folder, prefixes in SETTINGS["suites"].items():
        assert (CHECKOUT / folder).exists()
        for prefix in prefixes:
            assert any(job.name.startswith(prefix) for job in rotating_jobs()), prefix


@pytest.mark.parametrize(
    ("module", "programs"),
    [
        ("tests/sdk/cli/console/test_phone.py", {"chromium"}),
        ("tests/system/benchmarks/test_bench_kafka.py", {"kafka"}),
        ("tests/system/examples/test_go_matrix.py", {"go"}),
        ("tests/coordinator/ledger/sql/test_pgbouncer.py", set()),
    ],
)
def test_module_needs_only_its_own_programs(module, programs):
    assert programs_of(job for job in rotating_jobs() if job.name == module) == programs

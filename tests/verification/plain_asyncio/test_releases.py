"""Runs the programs under the previous release too. A program must do in this checkout what it did there.

Most programs are small saga functions or declared sagas with default options. Their calls meet lost requests and
replies, outages and lagging replicas. Some have a child saga, an abort or a coordinator crash, and some run beside a
crowd of up to 400 failing sagas. The backoff has no jitter, so a seed always gives the same result. Both runs must
agree on:

* the saga's state, its failure's reason, `unproven`, and whether it needs an operator;
* the outcomes that a committed function has seen, and the effects that remain;
* the states of the crowd;
* the time at which the saga and the crowd end, within 0.5 s or 5%, whichever is more;
* the number of `Rehearsal.warnings` and the steps that each names, but not their wording; and
* the exit status of `amends check --strict`.

An exhaustive test shows that the comparison can fail: the slow tier's seeds must find four planted changes.

`-k from-0` selects those seeds. The programs have no barrier, `def` step, lock, fan-out or client-driven saga, so a
break in those goes unnoticed.

Accept a difference in `ACCEPTED_SINCE` only if a test shows that the old result is wrong in real state, such as a card
that was charged twice.
"""

import ast
import os
import pickle
import subprocess
import sys
from functools import partial
from operator import gt, lt
from random import Random

import pytest

from amends_coordinator.core import guards
from amends_coordinator.core.retries import backoff
from tests.support.release import CHECKOUT, PREVIOUS_RELEASE, RELEASES, python_path, release_tree
from tests.verification.plain_asyncio import rehearsed, situations
from tests.verification.plain_asyncio.changes import Change, Comparison, Fix
from tests.verification.plain_asyncio.failing_programs import (
    draw_crowded_program,
    draw_failing_program,
    draw_parent_program,
)
from tests.verification.plain_asyncio.programs import draw_cancelling_program, draw_program
from tests.verification.plain_asyncio.rehearsed import rehearse

pytestmark = [pytest.mark.slow, pytest.mark.compatibility, pytest.mark.virtual_time, pytest.mark.timeout(1200)]

ACCEPTED_SINCE = {RELEASES["0.13.0"]: []}
"""The intended differences from the previous release. `gt` lets a time, a set or a flag only decrease, `lt` increase.

Each entry is a `Fix`, which names a test in which the release's result is wrong in real state.
"""

PLANTED = {
    "compensation": (
        (guards, "answer_may_be_stale", lambda *_: False),
        Change("A stale NOT_FOUND leaves an effect.", situations.believes_stale_answer, {"effects": lt}),
    ),
    "crowd": (
        (backoff, "RETRY_STORM_CALLS", 1_000),
        Change("A large crowd does not back off.", situations.has_large_crowd, {"crowd_end_s": gt}),
    ),
    "read": (
        (guards, "rollback_awaits", lambda *_: True),
        Change("A rollback waits for a read.", situations.waits_for_read, {"end_s": lt}),
    ),
    "parent": (
        (guards, "child_forbids_fallback", lambda *_: False),
        Change("An unproven child parks no parent.", situations.tried_child_lost_reply, {"needs_operator": gt}),
    ),
}
"""For each planted change, the arguments of `monkeypatch.setattr`, and the difference that it must cause."""

DRAWS = [
    *[draw_failing_program] * 12,
    *[draw_parent_program] * 5,
    draw_crowded_program,
    draw_program,
    draw_cancelling_program,
]
CI_SEEDS = range(160)
WEEKLY_SEEDS = [range(start, start + 160) for start in (160, 320, 480)]


def program_of(seed):
    return DRAWS[seed % len(DRAWS)](Random(seed))


def rehearse_under(tree, programs):
    environment = {**os.environ, "PYTHONPATH": python_path(tree), "PYTHONHASHSEED": "0"}
    command = [sys.executable, "-m", rehearsed.__name__]
    output = subprocess.check_output(command, input=pickle.dumps(programs), cwd=CHECKOUT, env=environment)
    return pickle.loads(output)  # noqa: S301 - our own process wrote it


def compare(earlier_tree, later_tree, seeds):
    """Return the comparison of each seed's program. Both trees get a new process, so that no test can affect one."""
    programs = [program_of(seed) for seed in seeds]
    comparisons = map(
        Comparison, programs, rehearse_under(earlier_tree, programs), rehearse_under(later_tree, programs), strict=True
    )
    return dict(zip(seeds, comparisons, strict=True))


@pytest.mark.parametrize(
    "seeds",
    [CI_SEEDS, *(pytest.param(seeds, marks=pytest.mark.exhaustive) for seeds in WEEKLY_SEEDS)],
    ids=lambda seeds: f"from-{seeds.start}",
)
def test_program_does_what_it_did_in_the_previous_release(seeds):
    accepted = ACCEPTED_SINCE[PREVIOUS_RELEASE]

    comparisons = compare(release_tree(PREVIOUS_RELEASE), CHECKOUT, seeds)

    broken = {seed: found for seed, each in comparisons.items() if (found := each.unexplained(accepted))}
    assert broken == {}, f"seed {min(broken)}:\n{comparisons[min(broken)]}"

    # Programs that all failed in the same way would agree too.
    released = [each.before for each in comparisons.values()]
    assert sum(each.state is None for each in released) < len(seeds) / 10
    for aspect in ("state", "unproven", "needs_operator", "check_status"):
        assert len({getattr(each, aspect) for each in released}) > 1, aspect


def names_a_test(change):
    if not isinstance(change, Fix):
        return False

    path, _, name = change.test.partition("::")
    module = CHECKOUT / path
    if not (module.match("test_*.py") and module.is_file() and name.startswith("test_")):
        return False

    statements = ast.parse(module.read_text("utf-8")).body
    return any(isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef) and each.name == name for each in statements)


def test_each_accepted_difference_names_a_test_that_exists():
    unproved = [change.reason for change in ACCEPTED_SINCE[PREVIOUS_RELEASE] if not names_a_test(change)]

    assert unproved == [], "make each a `Fix` with test='tests/path/test_module.py::test_name'"


def test_entry_without_an_existing_test_is_refused():
    _, change = PLANTED["read"]
    fix = partial(Fix, change.reason, change.applies, change.aspects)
    module = "tests/verification/plain_asyncio/test_releases.py"

    assert names_a_test(fix(f"{module}::test_entry_without_an_existing_test_is_refused"))
    assert not names_a_test(change)
    assert not names_a_test(fix(module))
    assert not names_a_test(fix(f"{module}::test_that_was_renamed"))
    assert not names_a_test(fix(f"{module}::compare"))
    assert not names_a_test(fix("tests/test_deleted.py::test_entry_without_an_existing_test_is_refused"))


@pytest.mark.exhaustive
@pytest.mark.parametrize(("replacement", "change"), PLANTED.values(), ids=PLANTED)
def test_seeds_of_ci_find_a_planted_change(monkeypatch, replacement, change):
    def compare_with_change(program):
        before = rehearse(program)
        with monkeypatch.context() as planted:
            planted.setattr(*replacement)
            return Comparison(program, before, rehearse(program))

    comparisons = (compare_with_change(program_of(seed)) for seed in CI_SEEDS)
    found = next((each for each in comparisons if each.explained_by(change)), None)

    assert found is not None
    assert Comparison(found.program, found.before, rehearse(found.program)).differences() == {}

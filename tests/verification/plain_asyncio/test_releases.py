"""Runs the programs under earlier releases too."""

import os
import pickle
import subprocess
import sys
from functools import partial
from random import Random

import pytest

from amends.testing import run
from tests.support.release import CHECKOUT, EIGHTH_RELEASE, NINTH_RELEASE, SEVENTH_RELEASE, python_path, release_tree
from tests.verification.plain_asyncio import rehearsed
from tests.verification.plain_asyncio.comparison import (
    INTERRUPTING,
    OVERTAKEN,
    WITHDRAWN,
    differences,
    outcome_differences,
)
from tests.verification.plain_asyncio.oracle import PlainBackend, draw_without_ties
from tests.verification.plain_asyncio.programs import SAVEPOINTS, Node, Program, draw_cancelling_program, draw_program
from tests.verification.plain_asyncio.rehearsed import Observed, rehearse

pytestmark = [pytest.mark.exhaustive, pytest.mark.compatibility, pytest.mark.virtual_time]

COMMITS = {"0.6.0": SEVENTH_RELEASE, "0.7.0": EIGHTH_RELEASE, "0.8.0": NINTH_RELEASE}
MISSING_KINDS = {"0.6.0": {"reminder", "try_call", "race", "undo", *SAVEPOINTS}, "0.7.0": {*SAVEPOINTS}}
"""The kinds of node that need a method or an option which the release lacks."""

LOST_RACE = Node("careless_race", "race", children=(Node("call", "first", 1, outage_s=90), Node("sleep", "timer", 30)))
PAYS_BOTH_PROVIDERS = Program(
    before_pivot=Node("call", "reserve", 1),
    pivot=Node("pivot", "pivot", 1),
    after_pivot=Node("sequence", "pay", children=(LOST_RACE, Node("call", "second", 1))),
)
SLEEPS_THROUGH_AN_OUTAGE = Program(
    before_pivot=Node("call", "reserve", 1),
    pivot=Node("retriable", "pivot", 1, outage_s=900),
    after_pivot=Node("sleep", "rest", 60),
    spanning=(Node("sequence", "later", children=(Node("sleep", "timer", 200), Node("retriable", "second", 1))),),
)


def rehearse_under(release, programs):
    environment = {**os.environ, "PYTHONPATH": python_path(release_tree(COMMITS[release]))}
    command = [sys.executable, "-m", rehearsed.__name__]
    output = subprocess.check_output(command, input=pickle.dumps(programs), cwd=CHECKOUT, env=environment)
    return [Observed(**fields) for fields in pickle.loads(output)]  # noqa: S301 - our own process wrote it


def can_run(release, program):
    if release not in MISSING_KINDS:
        return True
    return not any(node.past_pivot or node.kind in MISSING_KINDS[release] for node in program.nodes)


def must_keep(release, program, expected, released):
    """Whether a user could rely on what the program did in that release."""
    if release == "0.8.0":
        return True
    # Release 0.7.0 waited for each cancelled step and then undid it, and that delay decides later races.
    if release == "0.7.0" and released.result is not None and not expected.spared:
        return True

    # The oracle holds nothing back here, so that a new rule cannot excuse a changed outcome.
    plain = run(partial(PlainBackend(holds_back=False).run, program))
    return plain is not None and not outcome_differences(plain, released)


@pytest.mark.parametrize("release", COMMITS)
def test_program_keeps_the_outcome_of_a_release_or_gets_a_warning(release):
    """The rules for cancelling are those of 0.8.0, so no warning excuses a difference from that release."""
    draws = [draw_program] * 200 + [draw_cancelling_program] * 60
    drawn = [draw_without_ties(Random(seed), partial(can_run, release), draw) for seed, draw in enumerate(draws)]

    problems = {}
    for seed, released in enumerate(rehearse_under(release, [program for program, _ in drawn])):
        program, expected = drawn[seed]
        if must_keep(release, program, expected, released):
            observed = rehearse(program)
            is_warned = observed.result is not None and any(map(explains_a_change, observed.reports))
            problems[seed] = [] if is_warned and release != "0.8.0" else outcome_differences(released, observed)

    assert len(problems) >= 30, "too few programs were right in the release"
    assert {seed: texts for seed, texts in problems.items() if texts} == {}


def explains_a_change(report):
    return any(text in report for text in (WITHDRAWN, INTERRUPTING, OVERTAKEN))


@pytest.mark.parametrize("program", [PAYS_BOTH_PROVIDERS, SLEEPS_THROUGH_AN_OUTAGE], ids=["race", "outage"])
def test_comparison_finds_a_silent_bug_of_0_7_0(program):
    expected = run(partial(PlainBackend().run, program))
    (released,) = rehearse_under("0.7.0", [program])

    assert outcome_differences(expected, released)
    assert released.reports == []
    assert list(differences(expected, rehearse(program))) == []

"""A failed chaos run keeps its cause beside its logs."""

from argparse import Namespace

import pytest

from tests.verification.chaos.__main__ import FINDINGS, FULL, SHORT, report, report_features

pytestmark = pytest.mark.unit

OPTIONS = Namespace(seed=7)


def test_findings_are_kept_with_the_options(tmp_path):
    async def play():
        return {"sagas": 2}, [("unfinished", "a has not ended")]

    assert report(play, tmp_path, OPTIONS) == 1
    assert (tmp_path / FINDINGS).read_text().splitlines() == [
        "options: seed=7",
        "unfinished: a has not ended",
        "chaos: sagas=2 inconsistent=0 unfinished=1 duplicated=0",
    ]


def test_error_before_the_audit_is_kept(tmp_path):
    async def play():
        raise TimeoutError("no node took over")

    with pytest.raises(TimeoutError):
        report(play, tmp_path, OPTIONS)
    assert "TimeoutError: no node took over" in (tmp_path / FINDINGS).read_text()


def test_passed_run_keeps_nothing(tmp_path):
    async def play():
        return {"sagas": 2}, []

    assert report(play, tmp_path, OPTIONS) == 0
    assert not tmp_path.exists()


def test_only_a_full_run_must_meet_every_feature():
    lines = {"outcomes": {"committed": 3, "reruns": 0}}

    full = report_features(lines, Namespace(**FULL))
    short = report_features(lines, Namespace(**SHORT))

    assert full == [("untested", "reruns is 0 in the line 'outcomes', so the run did not test that feature")]
    assert short == []

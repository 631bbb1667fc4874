"""Every file that repeats the version agrees with `amends.__version__`, and the tests know the latest release."""

import re

import pytest
from typer.testing import CliRunner

import amends
from amends.cli.app import app
from amends_coordinator.ledger.sql.schema import REVISION
from tests.support import release
from tests.support.processes import CHECKOUT
from tests.support.release import PREVIOUS_RELEASE, RELEASE_0_11_0, RELEASE_FIXTURES, RELEASES, release_tree

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("path", ["deploy/Dockerfile", "deploy/helm/amends/Chart.yaml", "docs/guides/deployment.md"])
def test_chart_and_image_have_the_version(path):
    found = re.findall(
        r'(?:-t amends:|^version: |^appVersion: ")([\w.]+)', (CHECKOUT / path).read_text("utf-8"), re.MULTILINE
    )
    assert set(found) == {amends.__version__}


def test_cli_prints_the_version():
    assert CliRunner().invoke(app, ["--version"]).output == f"amends {amends.__version__}\n"


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_missing_release_fails_only_in_ci(ci, outcome, monkeypatch):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        release_tree("0" * 40)
    assert raised.type is outcome


def code_of(tree):
    paths = [path for package in ("sdk", "coordinator") for path in (tree / package).rglob("*.py")]
    return {path.relative_to(tree): path.read_bytes() for path in paths}


@pytest.mark.slow
def test_changed_code_is_compared_with_the_latest_release():
    """A comparison with an older release cannot notice that a change has undone one of the latest release's fixes."""
    latest = RELEASES[-1]

    is_unchanged = code_of(release_tree(latest)) == code_of(CHECKOUT)

    assert latest == PREVIOUS_RELEASE or is_unchanged, "follow the last step under 'Release' in CONTRIBUTING.md"


def ledger_revision_of(tree):
    schema = (tree / "coordinator/amends_coordinator/ledger/sql/schema.py").read_text("utf-8")
    return re.search(r'^REVISION = "(\d+)"$', schema, re.MULTILINE)[1]


@pytest.mark.slow
def test_each_release_has_a_ledger_revision_of_its_own():
    """`amends migrate` knows a node's release only by its revision. 0.11.0 is the last one that shares a revision."""
    trees = [release_tree(commit) for commit in RELEASES[RELEASES.index(RELEASE_0_11_0) :]]
    revisions = [ledger_revision_of(tree) for tree in trees]
    if code_of(trees[-1]) != code_of(CHECKOUT):
        revisions.append(REVISION)

    assert revisions == sorted(set(revisions)), "add a ledger migration, even an empty one, for the next release"


def test_ci_always_samples_the_previous_release():
    assert getattr(release, RELEASE_FIXTURES[-1].upper()) == PREVIOUS_RELEASE


def test_every_release_before_the_changelogs_first_section_has_its_commit():
    """The first section is either unreleased, or a release whose commit cannot be known until it is made."""
    sections = re.findall(r"^## (\S+)", (CHECKOUT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)

    name = "RELEASE_" + sections[1].replace(".", "_")

    assert getattr(release, name, None) in RELEASES, f"add {name} to tests/support/release.py"

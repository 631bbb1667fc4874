"""Every file that repeats the version agrees with `amends.__version__`."""

import re

import pytest
from typer.testing import CliRunner

import amends
from amends.cli.app import app
from tests.support.processes import CHECKOUT
from tests.support.release import release_tree

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("path", ["deploy/Dockerfile", "deploy/helm/amends/Chart.yaml", "docs/guides/containers.md"])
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

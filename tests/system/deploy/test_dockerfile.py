"""The Dockerfile's users and build context."""

import shutil
import subprocess
import sys
import zipfile

import pytest

from tests.support.processes import CHECKOUT
from tests.system.deploy.containers import DEPLOY, instructions

pytestmark = pytest.mark.deploy


@pytest.mark.parametrize("stage", ["coordinator", "shop"])
def test_image_does_not_run_as_root(stage):
    assert int(instructions(stage, "USER")[-1]) > 0


@pytest.mark.slow
def test_copied_files_build_the_wheel(tmp_path):
    context = (DEPLOY / "Dockerfile.dockerignore").read_text().split()
    for *sources, destination in map(str.split, instructions("build", "COPY")):
        for source in sources:
            assert f"!{source}" in context
            (tmp_path / destination).parent.mkdir(exist_ok=True)
            copy = shutil.copytree if (CHECKOUT / source).is_dir() else shutil.copy
            copy(CHECKOUT / source, tmp_path / destination)
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel"], cwd=tmp_path, check=True)
    with zipfile.ZipFile(next((tmp_path / "dist").glob("*.whl"))) as wheel:
        assert {"amends/cli/app.py", "amends_coordinator/ledger/sql/migrations/env.py"} <= set(wheel.namelist())

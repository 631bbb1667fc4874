"""A token or a key that is redirected to a file is private."""

import stat
import sys

import pytest

from amends.cli.app import app

pytestmark = pytest.mark.security


@pytest.mark.parametrize("command", ["token create admin --role operator", "key create"])
def test_output_file_becomes_private(command, tmp_path, monkeypatch):
    file = tmp_path / "secret"
    file.touch()
    file.chmod(0o644)
    monkeypatch.chdir(tmp_path)

    with file.open("w") as output, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", output)
        app(command.split(), standalone_mode=False)

    assert file.read_text()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600

"""A fixture that fails a test whose in-process coordinator logs a traceback."""

import sys

import pytest


@pytest.fixture(autouse=True)
def no_traceback(capsys):
    yield
    out, err = capsys.readouterr()
    # Write the output back so that a failure report still shows it.
    sys.stdout.write(out)
    sys.stderr.write(err)
    assert "Traceback" not in out + err

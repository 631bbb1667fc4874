"""Fails a test whose programs log a warning from the catalogue, because a reader who copies them would get it too.

A program may accept the warning, or its page may show it. A test that plants a mistake says so with the marker
`expects_warning`.
"""

import re

import pytest

from amends._warnings.entries import KINDS


def warnings_in(text):
    """Return a line of the text for each code that it has."""
    found = re.finditer(r"^.*\[([a-z0-9-]+)\].*$", text, re.MULTILINE)
    return {line[1]: line[0] for line in found if line[1] in KINDS}


def logs_in(folder):
    return [log.read_text("utf-8", errors="replace") for log in folder.rglob("*.log")]


def assert_no_warning(texts, expected=()):
    unexpected = [line for code, line in warnings_in("\n".join(texts)).items() if code not in expected]
    assert not unexpected, "fix the program, accept the warning in it, or show it on its page:\n" + "\n".join(
        unexpected
    )


@pytest.fixture(autouse=True)
def expected_warnings(request, tmp_path, caplog):
    """Yield the codes that the test may log, in its own process or to a `*.log` file under `tmp_path`."""
    marks = [*request.node.iter_markers("expects_warning"), *request.node.iter_markers("provokes")]
    expected = {code for mark in marks for code in mark.args}

    yield expected

    logged = [record.getMessage() for phase in ("setup", "call") for record in caplog.get_records(phase)]
    assert_no_warning([*logged, *logs_in(tmp_path)], expected)

"""The pytest plugin: runs a test marked `fault_matrix` once per case. See `FaultMatrix` for an example.

`every=9` on the marker selects every ninth case; `--fault-all` overrides it. pytest loads this module wherever the SDK
is installed, so it imports the SDK only for marked tests.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Generator

    import pluggy

    from amends.testing._matrix.matrix import MatrixCase

FIXTURE = "fault_case"
MARK = "fault_matrix"
HARMLESS_FIXTURES = frozenset({FIXTURE, "request", "event_loop_policy"})
"""Fixtures that no world relies on. pytest-asyncio adds the last one to every test."""
UNMET, NOT_RUN, WARNING = "fault_matrix_unmet", "fault_matrix_not_run", "fault_matrix_warning"
"""Names of user properties, which carry a test's notes to the summary from any worker process."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--fault-seed` and `--fault-all`."""
    parser.getgroup("amends").addoption(
        "--fault-seed", type=int, default=0, help="seed for IDs and jitter in fault matrix cases (default: 0)"
    )
    parser.getgroup("amends").addoption(
        "--fault-all", action="store_true", help="run all fault matrix cases, ignoring the marker's `every=`"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line(
        "markers", f"{MARK}(matrix, every=1): run this test once per case of a FaultMatrix, or per every n-th case"
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Generate one test per case."""
    mark = metafunc.definition.get_closest_marker(MARK)
    if mark is None:
        return
    from amends.testing._matrix.matrix import MatrixCase, is_matrix

    if FIXTURE not in metafunc.fixturenames:
        raise pytest.UsageError(f"{metafunc.function.__name__} is marked {MARK}, so it must take {FIXTURE} and run it")
    matrix: object = mark.args[0] if mark.args else None
    if not is_matrix(matrix):
        raise pytest.UsageError(f"{metafunc.function.__name__}: write @pytest.mark.{MARK}(MATRIX), with a FaultMatrix")
    if sum(each.name == MARK for each in metafunc.definition.own_markers) > 1:
        raise pytest.UsageError(f"{metafunc.function.__name__} is marked with several matrices: write a test for each")
    options = metafunc.config.option
    given: object = mark.kwargs.get("every", 1)
    if not isinstance(given, int) or given < 1:
        raise pytest.UsageError(f"{metafunc.function.__name__}: every must be a positive integer, got {given!r}")
    every = 1 if options.fault_all else given
    # No fixture is active yet. A world that relies on one, say to select a test database, must not be created now.
    has_fixtures = not HARMLESS_FIXTURES.issuperset(metafunc.fixturenames)
    found = matrix.cases(discover=not has_fixtures)
    cases = [
        MatrixCase(matrix, case, seed=options.fault_seed, unmet=pytest.skip, verify_reset=has_fixtures)
        for case in found[::every]
    ]
    metafunc.parametrize(FIXTURE, cases, ids=[each.case.name for each in cases])


@pytest.hookimpl(hookwrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, pluggy.Result[object], None]:
    """Set the case's replay command, and fail a test that never runs its case."""
    case = _case_of(pyfuncitem)
    if case is not None:
        case.replay, case.was_run, case.result = _replay_command(pyfuncitem), False, None
    outcome = yield
    if case is not None and not case.was_run and outcome.excinfo is None:
        forgotten = pytest.fail.Exception(f"the case was not run: call {FIXTURE}.run()", pytrace=False)
        outcome.force_exception(forgotten)
    if case is not None and case.result is not None:
        pyfuncitem.user_properties.extend((WARNING, f"warning: {text}") for text in case.result.warnings)
    if case is not None and case.result is not None and case.result.consistent:
        if case.result.skip_reason:
            pyfuncitem.user_properties.append((NOT_RUN, f"{pyfuncitem.originalname}: {case.result.skip_reason}"))
        elif not case.result.met:
            pyfuncitem.user_properties.append((UNMET, case.case.name))
        if case.case.name == case.matrix.cases(discover=False)[0].name and (missing := case.matrix.not_run()):
            text = f"no case of {pyfuncitem.originalname} runs: {', '.join(missing)}"
            pyfuncitem.user_properties.append((NOT_RUN, text))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Count the cases whose fault never fired, and list the calls that no case runs and each warning once."""
    reports = (
        report for status in ("passed", "skipped", "failed") for report in terminalreporter.stats.get(status, ())
    )
    notes = [note for report in reports for note in getattr(report, "user_properties", ())]
    lines = sorted({text for name, text in notes if name in (NOT_RUN, WARNING)})
    if unmet := sum(name == UNMET for name, _ in notes):
        lines.insert(0, f"{unmet} skipped because the fault was never triggered")
    if lines:
        terminalreporter.section("fault matrix")
    for line in lines:
        terminalreporter.line(line)


def _case_of(item: pytest.Function) -> MatrixCase | None:
    if item.get_closest_marker(MARK) is None:
        return None
    from amends.testing._matrix.matrix import MatrixCase

    case: object = item.callspec.params.get(FIXTURE) if hasattr(item, "callspec") else None
    return case if isinstance(case, MatrixCase) else None


def _replay_command(item: pytest.Function) -> str:
    path, here = item.path, Path.cwd()
    file = path.relative_to(here) if path.is_relative_to(here) else path
    test = "::".join((str(file), *item.nodeid.split("::")[1:]))
    options = item.config.option
    return f"python -m pytest {shlex.quote(test)} --fault-seed={options.fault_seed}" + (
        " --fault-all" if options.fault_all else ""
    )

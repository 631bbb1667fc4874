"""Project rules that no linter checks.

A check maps a file's text to its findings. Each check runs on the checkout and on a planted violation.
"""

import ast
import io
import re
import tokenize
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

from tests.support.processes import CHECKOUT

CODE_FOLDERS = ("sdk", "coordinator", "participants", "tests", "tools", "benchmarks")
TEXT_FOLDERS = (*CODE_FOLDERS, "proto", "docs", "deploy", "requirements", ".ci")
TEXT_SUFFIXES = {".py", ".md", ".toml", ".txt", ".in", ".proto", ".yaml", ".yml", ".json", ".sh", ".mako", ".ini"}
GENERATED = re.compile(r"_pb2(_grpc)?\.pyi?$")

LONGEST_FUNCTION_LINES = 70
LONGEST_FILE_LINES = 800

# Spelled in pieces, so that this file does not contain what it forbids.
LEFTOVER = re.compile(r"\b(" + "|".join(("TO" + "DO", "FIX" + "ME", "XX" + "X")) + r")\b")
MACHINE_PATH = re.compile(r"(?<![\w.~:/-])/(root|home|work|Users|mnt)/[\w.]")
NAMED_HOST = re.compile(r"\w://")
IMPURE_MODULES = {"asyncio", "random", "secrets", "time", "uuid", "os", "threading", "subprocess", "socket"}
IMPURE_CALLS = {"now", "utcnow", "today", "open", "input", "print"}

parse = cache(ast.parse)


@dataclass(frozen=True, slots=True)
class Check:
    """A rule and the files that it applies to."""

    name: str
    applies: Callable[[str], bool]
    find: Callable[[str], Iterator[str]]


def is_code(path: str) -> bool:
    return path.endswith(".py")


ON_VIRTUAL_TIME = (
    "tests/sdk/testing/half_done/",
    "tests/coordinator/engine/cluster.py",
    "tests/coordinator/engine/execution/queues/test_fairness.py",
    "tests/coordinator/engine/mailroom.py",
    "tests/sdk/adk/",
    "tests/sdk/http/steps.py",
    "tests/sdk/testing/matrix/ticket_office.py",
    "tests/sdk/testing/busy_run.py",
    "tests/sdk/testing/office.py",
    "tests/sdk/testing/waits.py",
    "tests/support/api/client_driven.py",
    "tests/support/client/rehearsed.py",
    "tests/system/control_flow/",
    "tests/verification/differential/",
    "tests/verification/planted/",
    "tests/sdk/functions/shop.py",
    "tests/coordinator/schedules/office.py",
    "tests/sdk/functions/savepoints/stage.py",
    "tests/system/examples/billing/harness.py",
    "tests/verification/plain_asyncio/",
)
"""These suites and helpers run on virtual time, where sleeping is instant. Other modules have the marker."""

VIRTUAL_TIME_MARKER = re.compile(r"pytest\.mark\.virtual_time\b")


FAULT_SCHEDULES = (
    "tests/verification/model/simulation/",
    "tests/verification/chaos/",
    "tests/verification/soak/",
    "tests/verification/fuzz/requests.py",
    "tests/sdk/django/test_pool.py",
    "tests/system/compatibility/replica.py",
    "tests/verification/generated/",
    "tests/support/generated/",
    "tests/support/restores/instance.py",
)
"""These programs sleep to pace their load and to model latency."""


def is_test(path: str) -> bool:
    """Whether a file is test code that must not sleep."""
    if not (is_code(path) and path.startswith("tests/")) or path == "tests/support/waiting.py":
        return False
    return not (path.startswith(ON_VIRTUAL_TIME) or VIRTUAL_TIME_MARKER.search((CHECKOUT / path).read_text("utf-8")))


def is_core(path: str) -> bool:
    return is_code(path) and path.startswith("coordinator/amends_coordinator/core/")


def is_main(path: str) -> bool:
    return path == "coordinator/amends_coordinator/__main__.py"


EMBEDS_COORDINATOR = ("sdk/amends/testing/_matrix/", "sdk/amends/testing/_runtime/")
"""These packages embed a coordinator. tests/sdk/test_lazy_names.py checks that they are themselves imported lazily."""


def is_sdk(path: str) -> bool:
    """The SDK, which must work where the coordinator is not installed."""
    return is_code(path) and path.startswith("sdk/") and not path.startswith(EMBEDS_COORDINATOR)


def is_lock(path: str) -> bool:
    return path.startswith("requirements/") and path.endswith(".txt")


def long_functions(source: str) -> Iterator[str]:
    """Functions over the limit, decorators not counted."""
    for node in ast.walk(parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > LONGEST_FUNCTION_LINES:
                yield f"line {node.lineno}: {node.name} has {lines} lines, at most {LONGEST_FUNCTION_LINES}"


def long_file(source: str) -> Iterator[str]:
    """A file over the limit. The docstrings of functions do not count, because they give a file no second job."""
    functions = (node for node in ast.walk(parse(source)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    docstring_lines = sum(len((ast.get_docstring(function) or "").splitlines()) for function in functions)
    lines = source.count("\n") - docstring_lines
    if lines > LONGEST_FILE_LINES:
        yield f"{lines} lines, at most {LONGEST_FILE_LINES}: split it by job"


def missing_docstring(source: str) -> Iterator[str]:
    if not ast.get_docstring(parse(source)):
        yield "line 1: no docstring that states the module's single job"


def leftovers(source: str) -> Iterator[str]:
    """Unfinished-work markers, in comments or strings."""
    for number, line in enumerate(source.splitlines(), start=1):
        if LEFTOVER.search(line):
            yield f"line {number}: unfinished-work marker"


def sleeps(source: str) -> Iterator[str]:
    """Pauses in tests: time.sleep, and asyncio.sleep of anything but zero."""
    tree = parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module in {"time", "asyncio"}:
            if any(name.name == "sleep" for name in node.names):
                yield f"line {node.lineno}: imports sleep; wait for a condition (tests/support/waiting.py)"
        elif isinstance(node, ast.Call) and _is_sleep(node):
            yield f"line {node.lineno}: sleeps; wait for a condition (tests/support/waiting.py)"


def _is_sleep(call: ast.Call) -> bool:
    match call.func:
        case ast.Attribute(value=ast.Name(id="time"), attr="sleep"):
            return True
        case ast.Attribute(value=ast.Name(id="asyncio"), attr="sleep"):
            return not (call.args and isinstance(call.args[0], ast.Constant) and call.args[0].value == 0)
        case _:
            return False


def impurities(source: str) -> Iterator[str]:
    """Awaits, clocks, randomness and I/O."""
    for node in ast.walk(parse(source)):
        match node:
            case ast.AsyncFunctionDef() | ast.Await() | ast.AsyncFor() | ast.AsyncWith():
                yield f"line {node.lineno}: the core never awaits"
            case ast.Import():
                yield from (_impure(node.lineno, name.name) for name in node.names if _is_impure(name.name))
            case ast.ImportFrom(module=str(module)) if _is_impure(module):
                yield _impure(node.lineno, module)
            case ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name)) if name in IMPURE_CALLS:
                yield f"line {node.lineno}: {name}() is impure; pass its result in with the event"
            case _:
                pass


def _is_impure(module: str) -> bool:
    return module.split(".")[0] in IMPURE_MODULES


def _impure(line: int, module: str) -> str:
    return f"line {line}: the core may not import {module}; what it needs comes in with the event"


def eager_coordinator(source: str) -> Iterator[str]:
    """Imports of the coordinator that happen when a module is loaded: the SDK must load without it."""
    lazy = {
        child.lineno
        for node in ast.walk(parse(source))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) or getattr(node, "is_lazy", False)
        for child in ast.walk(node)
        if isinstance(child, ast.Import | ast.ImportFrom)
    }
    for node in ast.walk(parse(source)):
        names = [name.name for name in node.names] if isinstance(node, ast.Import) else []
        if isinstance(node, ast.ImportFrom) and node.module:
            names = [node.module]
        if any(name.split(".")[0] == "amends_coordinator" for name in names):
            line = getattr(node, "lineno", 0)
            if line not in lazy:
                yield f"line {line}: imports the coordinator when the SDK is loaded; make the import lazy"


def entry_point_imports(source: str) -> Iterator[str]:
    """Project imports in the entry point, other than bootstrap."""
    for node in ast.walk(parse(source)):
        names = [name.name for name in node.names] if isinstance(node, ast.Import) else []
        if isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{name.name}" for name in node.names]
        for name in names:
            if name.startswith("amends") and not f"{name}.".startswith("amends_coordinator.bootstrap."):
                yield f"imports {name}; the entry point knows bootstrap only"


def machine_paths(source: str) -> Iterator[str]:
    """Machine-specific absolute paths."""
    for number, line in enumerate(source.splitlines(), start=1):
        if MACHINE_PATH.search(line):
            yield f"line {number}: a path of one machine"


def named_hosts(source: str) -> Iterator[str]:
    """URLs in a lock file, which must install from any configured index."""
    for number, line in enumerate(source.splitlines(), start=1):
        if NAMED_HOST.search(line):
            yield f"line {number}: names a host"


def unreasoned_ignores(source: str) -> Iterator[str]:
    """A silenced checker without a reason beside it (or in the comment line above)."""
    lines = source.splitlines()
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type != tokenize.COMMENT:
            continue
        found = re.search(
            r"#\s*(type: ignore|pyright: ignore|noqa)(\[[^\]]*\]|: ?[A-Z0-9, ]+)?(?P<rest>.*)$", token.string
        )
        above = lines[token.start[0] - 2].strip() if token.start[0] > 1 else ""
        if found and len(found["rest"].strip(" #-:")) < 8 and not above.startswith("#"):
            yield f"line {token.start[0]}: silences a checker without saying why"


def unmanaged_processes(source: str) -> Iterator[str]:
    """Child processes that could outlive a failed test."""
    for number, line in enumerate(source.splitlines(), start=1):
        if re.search(r"\b(Popen|create_subprocess_\w+)\(", line):
            yield f"line {number}: use spawn or spawn_async from tests/support/processes.py"


def imports_of_test_modules(source: str) -> Iterator[str]:
    """Imports from a `test_*.py` of this project, also in a script that a string holds."""
    for number, line in enumerate(source.splitlines(), start=1):
        if re.match(r"\s*(from|import) tests[\w.]*(\.| import )test_", line):
            yield f"line {number}: imports from a test module; move what it needs to a support module"


CHECKS = (
    Check(
        "managed-processes", lambda path: is_test(path) and not path.startswith("tests/support/"), unmanaged_processes
    ),
    Check("function-length", is_code, long_functions),
    Check("file-length", is_code, long_file),
    Check("module-docstring", is_code, missing_docstring),
    Check("leftovers", lambda _: True, leftovers),
    Check("sleeping-tests", lambda path: is_test(path) and not path.startswith(FAULT_SCHEDULES), sleeps),
    Check("pure-core", is_core, impurities),
    Check("lazy-coordinator", is_sdk, eager_coordinator),
    Check("entry-point", is_main, entry_point_imports),
    Check("machine-paths", lambda _: True, machine_paths),
    Check("lock-names-no-host", is_lock, named_hosts),
    Check("reasoned-ignores", is_code, unreasoned_ignores),
    Check("no-imports-of-tests", is_code, imports_of_test_modules),
)


def texts() -> Iterator[Path]:
    """Yield the checkout's text files, except generated code."""
    yield from (path for path in CHECKOUT.iterdir() if path.is_file() and _is_text(path))
    for folder in TEXT_FOLDERS:
        for path in sorted((CHECKOUT / folder).rglob("*")):
            if path.is_file() and _is_text(path) and "__pycache__" not in path.parts:
                yield path


def _is_text(path: Path) -> bool:
    named = path.suffix in TEXT_SUFFIXES or path.name in {"Makefile", "Dockerfile", "run"}
    return named and not GENERATED.search(path.name)


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.name)
def test_checkout_is_tidy(check: Check) -> None:
    """Every rule holds in every file it applies to."""
    findings: list[str] = []
    for path in texts():
        relative = path.relative_to(CHECKOUT).as_posix()
        if check.applies(relative):
            findings += [f"{relative}: {finding}" for finding in check.find(path.read_text("utf-8"))]
    assert not findings, "\n".join(["", *findings])


SLASH = "/"
PLANTED = [
    (imports_of_test_modules, "from tests.sdk.test_version import a\n", "from tests.support.ports import a\n"),
    (unmanaged_processes, "subprocess.Po" + "pen(command)\n", "with spawn(command): ...\n"),
    (long_functions, "def f():\n" + "    x = 1\n" * 70, "def f():\n" + "    x = 1\n" * 69),
    (long_functions, "async def f():\n" + "    x = 1\n" * 70, "async def f():\n    x = 1\n"),
    (long_file, "x = 1\n" * 801, "x = 1\n" * 800),
    (missing_docstring, "x = 1\n", '"""Says it."""\nx = 1\n'),
    (leftovers, "# TO" + "DO: later\n", "# to do it later is fine\n"),
    (leftovers, 'x = "FIX' + 'ME"\n', "prefix_me = 1\n"),
    (sleeps, "import time\ntime.sleep(1)\n", "import time\ntime.monotonic()\n"),
    (sleeps, "async def f():\n    await asyncio.sleep(0.1)\n", "async def f():\n    await asyncio.sleep(0)\n"),
    (sleeps, "async def f(x):\n    await asyncio.sleep(x)\n", "async def f(x):\n    await x.wait()\n"),
    (sleeps, "from time import sleep\n", "from time import monotonic\n"),
    (impurities, "async def f(): ...\n", "def f(): ...\n"),
    (impurities, "import random\n", "import math\n"),
    (impurities, "from uuid import uuid4\n", "from datetime import datetime\n"),
    (impurities, "import asyncio.events\n", "import enum\n"),
    (impurities, "def f():\n    return datetime.now(UTC)\n", "def f(now):\n    return now + timedelta(1)\n"),
    (eager_coordinator, "import amends_coordinator\n", "def f():\n    import amends_coordinator\n"),
    (
        eager_coordinator,
        "from amends_coordinator.bootstrap import serve\n",
        "lazy from amends_coordinator.bootstrap import serve\n",
    ),
    (
        machine_paths,
        f"x = '{SLASH}home{SLASH}someone'\n",
        f"x = 'https:{SLASH}{SLASH}example.org{SLASH}home{SLASH}a'\n",
    ),
    (machine_paths, f"see {SLASH}root{SLASH}x\n", "see root/x\n"),
    (named_hosts, f"--index-url https:{SLASH}{SLASH}example.org\n", "uv==1.0 --hash=sha256:00\n"),
    (unreasoned_ignores, "x = 1  # no" + "qa: E501\n", "x = 1  # no" + "qa: E501 - the address is one word\n"),
    (
        unreasoned_ignores,
        "x = 1  # type: " + "ignore[misc]\n",
        "# upstream has no stub\nx = 1  # type: " + "ignore[misc]\n",
    ),
    (entry_point_imports, "from amends_coordinator import engine\n", "from amends_coordinator import bootstrap\n"),
    (
        entry_point_imports,
        "import amends_coordinator.settings\n",
        "import sys\nfrom amends_coordinator.bootstrap import main\n",
    ),
]


@pytest.mark.parametrize(("find", "bad", "good"), PLANTED)
def test_each_check_can_fail(find: Callable[[str], Iterator[str]], bad: str, good: str) -> None:
    """Each check finds its planted violation and accepts the corrected text."""
    assert list(find(bad))
    assert not list(find(good))


def test_every_check_has_a_planted_violation() -> None:
    assert {check.find for check in CHECKS} == {find for find, _, _ in PLANTED}

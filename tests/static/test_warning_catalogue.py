"""Each warning about a user's program is in the catalogue, and each code has an entry in the manual and a test."""

import ast
import re
from collections import Counter

import pytest

from amends._warnings.entries import KINDS, SECTIONS
from tests.support.processes import CHECKOUT

pytestmark = pytest.mark.slow

AGENT_ADAPTERS = ("adk/", "langgraph/")

OTHER_WARNINGS = {
    "_client/rpc/notices.py": 1,
    "_warnings/emitting.py": 1,  # `emit` itself
    "_network/tls/files.py": 1,
    "_storage/barrier/errors.py": 1,
    "_storage/barrier/lost_locks.py": 1,
    "_storage/outbox/lease.py": 2,
    "_storage/outbox/relay.py": 2,
    "django/_starts.py": 2,  # the `log=` of an `emit`
    "participant/_code_check.py": 1,
    "_steps/servers/aio_server.py": 1,
    "_steps/concurrency.py": 1,
    "_steps/django_connections.py": 2,
    "_steps/long_steps.py": 1,
    "_steps/step_calls.py": 2,
    "_steps/limits/watchdog.py": 1,
    "_functions/worker.py": 1,
    "participant/_signals.py": 1,
    "participant/registration.py": 3,
    "participant/server.py": 1,
    "amends_coordinator/auth/jwts.py": 1,
    "amends_coordinator/bootstrap.py": 3,
    "amends_coordinator/calls/tls.py": 1,
    "amends_coordinator/ledger/sql/connection.py": 1,
    "amends_coordinator/ledger/sql/ledger.py": 2,
    "amends_coordinator/ledger/sql/postgresql/frozen_sessions.py": 1,
    "amends_coordinator/ledger/sql/write/writer.py": 1,
    "amends_coordinator/logger.py": 1,
    "amends_coordinator/node.py": 4,
    "amends_coordinator/participants_file.py": 2,
    "amends_coordinator/telemetry/exporters.py": 2,
    "amends_coordinator/telemetry/logs.py": 12,
}
"""How many places in each file log a warning without `emit`. Each reports an outage, a failed call or an operator's
event. A warning about a user's program belongs in the catalogue, and not in this list."""


def warning_places(node):
    """Count the references to `log.warning`, `logging.WARNING` and `warnings.warn` outside the arguments of `emit`."""
    match node:
        case ast.Call(func=ast.Name("emit")):
            return 0
        case ast.Attribute(owner, "warning" | "warn" | "WARNING") if re.search("log|warnings", ast.unparse(owner)):
            return 1
        case ast.ImportFrom(module="warnings"):
            return 1
        case _:
            return sum(map(warning_places, ast.iter_child_nodes(node)))


def test_no_warning_bypasses_the_catalogue():
    found = {}
    for path in (*CHECKOUT.glob("sdk/amends/**/*.py"), *CHECKOUT.glob("coordinator/**/*.py")):
        name = path.relative_to(CHECKOUT).as_posix().removeprefix("sdk/amends/").removeprefix("coordinator/")
        if not name.startswith(AGENT_ADAPTERS) and (count := warning_places(ast.parse(path.read_text("utf-8")))):
            found[name] = count

    assert found == OTHER_WARNINGS


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("log.warning('a')", 1),
        ("log.log(logging.WARNING, 'a')", 1),
        ("warnings.warn('a')", 1),
        ("emit(KIND('a'), log=lambda text: log.warning(text))", 0),
    ],
)
def test_each_way_to_warn_is_found(source, count):
    assert warning_places(ast.parse(source)) == count


def test_each_code_is_declared_once_and_has_an_entry():
    declared = Counter(kind.code for kinds in SECTIONS.values() for kind in kinds)
    page = (CHECKOUT / "docs/reference/warnings.md").read_text("utf-8")

    assert set(declared.values()) == {1}
    assert Counter(re.findall(r"^### `([a-z0-9-]+)`\n\n\*.+?\* \S", page, re.MULTILINE)) == declared


def test_each_code_has_a_test_that_provokes_it():
    """`tests/support/catalogue.py` fails a test that does not cause the warnings of its mark."""
    sources = "\n".join(path.read_text("utf-8") for path in CHECKOUT.glob("tests/**/test_*.py"))
    arguments = " ".join(re.findall(r"pytest\.mark\.provokes\(([^)]*)\)", sources))

    assert set(re.findall(r'"(.+?)"', arguments)) == set(KINDS)

"""What an embedded coordinator on SQLite does not import, so that it starts quickly."""

import subprocess
import sys

import pytest

PROGRAM = """\
import sys
from dataclasses import dataclass
from amends import Saga, Service, embedded_sync

@dataclass
class Ticket:
    seat: str

theatre = Service("theatre.BoxOffice", barrier=False)
@theatre.step
def pay(ticket: Ticket) -> None: ...

buy = Saga("buy", input=Ticket)
buy.pivot("pay", pay(buy.input))
with embedded_sync("sqlite:///sagas.db", services=[theatre]) as client:
    print(type(client.run(buy, Ticket("B2"))).__name__, *sys.modules)
"""
UNUSED = {
    "alembic",
    "amends.cli.console",
    "amends.cli",
    "cryptography",
    "jwt",
    "opentelemetry.exporter",
    "opentelemetry.sdk",
    "psycopg",
    "rich",
    "sqlalchemy.dialects.postgresql",
    "structlog",
}


@pytest.mark.slow
def test_a_new_and_a_current_ledger_load_nothing_unused(tmp_path):
    (tmp_path / "example.py").write_text(PROGRAM)
    for _ in ("new", "current"):
        done = subprocess.run([sys.executable, "example.py"], cwd=tmp_path, check=False, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        outcome, *modules = done.stdout.split()
        assert outcome == "Committed"
        assert UNUSED.intersection(modules) == set()

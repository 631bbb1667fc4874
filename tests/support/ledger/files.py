"""Empty SQLite ledgers, copied from one template, because migrating takes longer than most tests."""

import tempfile
from functools import cache
from pathlib import Path


@cache
def empty_ledger() -> bytes:
    """Return the content of an empty SQLite ledger."""
    # Import lazily, because participant processes load this module too.
    from amends_coordinator.ledger.factory import upgrade

    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "empty.sqlite3"
        upgrade(f"sqlite:///{path}")
        return path.read_bytes()


def ledger_file(path: Path) -> str:
    """Return the URL of a SQLite ledger. A missing file becomes an empty ledger."""
    if not path.exists():
        path.touch(mode=0o600)
        path.write_bytes(empty_ledger())
    return f"sqlite:///{path}"

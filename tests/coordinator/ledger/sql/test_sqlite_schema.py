"""Migrations and schema checks on SQLite."""

import io
import re
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from alembic import command
from alembic.config import Config
from alembic.script import ScriptDirectory
from sqlalchemy import create_engine, create_mock_engine
from sqlalchemy.engine import make_url

from amends_coordinator.ledger.factory import upgrade
from amends_coordinator.ledger.sql import migrate, schema
from amends_coordinator.ledger.sql.ledger import SqlLedger
from amends_coordinator.ledger.sql.sqlite.dialect import SqliteDialect
from amends_coordinator.ports.ledger import LedgerLockedError, LedgerSchemaError, LedgerUnavailableError
from amends_coordinator.ports.ledger.holds import HoldScope
from tests.support.ledger.databases import make_file, open_file, query
from tests.support.ledger.sagas import NODE, plan_of
from tools.draw_sqlite_schema import dump, statements


def shape(path: Path) -> list[tuple[object, ...]]:
    """Return the database's DDL, without the version table."""
    rows = query(path, "SELECT type, name, sql FROM sqlite_master WHERE tbl_name <> 'amends_version' ORDER BY 1, 2")
    return [(kind, name, None if sql is None else normal(str(sql))) for kind, name, sql in rows]


def normal(sql: str) -> str:
    """Normalise the whitespace and the order of columns and constraints."""
    flat = re.sub(r"\s+", " ", sql).strip().rstrip(";").replace('"', "")
    start, _, rest = flat.partition(" (")
    return start + " (" + ", ".join(sorted(re.split(r", (?![^(]*\))", rest.removesuffix(")").strip())))


def test_migrations_match_metadata(tmp_path: Path) -> None:
    upgrade(f"sqlite:///{tmp_path / 'migrated.sqlite3'}")
    engine = create_engine(f"sqlite:///{tmp_path / 'made.sqlite3'}")
    schema.metadata.create_all(engine)
    engine.dispose()
    assert shape(tmp_path / "migrated.sqlite3") == shape(tmp_path / "made.sqlite3")


def test_new_ledger_equals_a_migrated_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tables, the order of their columns, the indexes and the rows are the same."""
    upgrade(f"sqlite:///{tmp_path / 'new'}")
    monkeypatch.setattr(SqliteDialect, "schema_script", None)
    upgrade(f"sqlite:///{tmp_path / 'migrated'}")
    with closing(sqlite3.connect(tmp_path / "new")) as new, closing(sqlite3.connect(tmp_path / "migrated")) as migrated:
        assert statements(dump(new)) == statements(dump(migrated)), "run tools/draw_sqlite_schema.py"


def test_offline_postgresql_migrations_match_metadata() -> None:
    written: list[str] = []

    def collect(statement: Any, *values: object, **options: object) -> None:  # Any: some DDL element
        written.append(normal(str(statement.compile(dialect=engine.dialect))))

    engine = create_mock_engine("postgresql+psycopg://", collect)
    schema.metadata.create_all(engine, checkfirst=False)
    output = io.StringIO()
    config = Config(output_buffer=output)
    config.set_main_option("script_location", str(Path(migrate.__file__).parent / "migrations"))
    config.set_main_option("path_separator", "os")
    config.attributes["dialect_name"] = "postgresql"
    command.upgrade(config, "head", sql=True)

    migrated = [normal(statement) for statement in output.getvalue().split(";\n") if "amends_version" not in statement]
    migrated = [re.sub(r"^-- .*?(?=(CREATE|COMMENT|ALTER|DROP|UPDATE))", "", statement) for statement in migrated]
    assert sorted(fold_statements(statement for statement in migrated if statement.strip(" ("))) == sorted(written)


def fold_statements(statements: Iterable[str]) -> Iterable[str]:
    """Fold a sequence of migration statements into the equivalent CREATE statements."""
    made: dict[str, str] = {}
    for statement in statements:
        words = statement.split()
        if words[0] in ("UPDATE", "INSERT"):
            continue  # rows, not the schema
        if words[6:8] == ["DROP", "DEFAULT"]:
            table = f"CREATE TABLE {words[2]}"
            made[table] = re.sub(rf"( {words[5]} \S+) DEFAULT \S+", r"\1", made[table])
        elif words[6:9] == ["DROP", "NOT", "NULL"]:
            table = f"CREATE TABLE {words[2]}"
            made[table] = re.sub(rf"( {words[5]} [^,]+) NOT NULL", r"\1", made[table])
        elif words[:2] == ["ALTER", "TABLE"]:
            table = f"CREATE TABLE {words[2]}"
            column = statement.rstrip(" (").partition(" ADD COLUMN ")[2]
            made[table] = normal(f"{made[table]}, {column})")
        elif words[:2] == ["DROP", "INDEX"]:
            made.pop(f"CREATE INDEX {words[2].rstrip(' (')}")
        else:
            made[statement.partition(" IS ")[0] if words[0] == "COMMENT" else " ".join(words[:3])] = statement
    return made.values()


def test_comment_on_the_scope_of_a_hold_names_each_scope() -> None:
    assert [scope for scope in HoldScope if scope.name not in schema.hold.c.scope.comment] == []


def test_everything_is_commented() -> None:
    bare = [table.name for table in schema.metadata.sorted_tables if not table.comment]
    bare += [str(column) for table in schema.metadata.sorted_tables for column in table.columns if not column.comment]
    assert bare == []


def test_revision_is_the_migration_head() -> None:
    assert ScriptDirectory.from_config(migrate.configuration()).get_heads() == [schema.REVISION]


async def test_upgrade_repeats_and_needs_the_lock(tmp_path: Path) -> None:
    path = make_file(tmp_path)
    ledger = await open_file(path)
    with pytest.raises(LedgerLockedError):
        upgrade(f"sqlite:///{path}")
    await ledger.close()
    before = shape(path), query(path, "SELECT * FROM saga_definition")
    upgrade(f"sqlite:///{path}")
    assert (shape(path), query(path, "SELECT * FROM saga_definition")) == before
    assert query(path, "SELECT * FROM amends_version") == [(schema.REVISION,)]


def ledger_of(path: Path) -> SqlLedger:
    return SqlLedger(SqliteDialect(make_url(f"sqlite:///{path}")))


def files_in(folder: Path) -> list[str]:
    return [path.name for path in folder.iterdir()]


async def test_missing_file_is_refused_and_not_created(tmp_path: Path) -> None:
    path = tmp_path / "missing.sqlite3"
    with pytest.raises(LedgerSchemaError, match="amends migrate"):
        await ledger_of(path).open(NODE, plans=plan_of)
    assert files_in(tmp_path) == []


async def test_an_empty_database_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "other.sqlite3"
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("CREATE TABLE something (id INTEGER)")
    with pytest.raises(LedgerSchemaError, match="has no ledger in it"):
        await ledger_of(path).open(NODE, plans=plan_of)


async def test_an_unknown_schema_is_refused(tmp_path: Path) -> None:
    path = make_file(tmp_path)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE amends_version SET version_num = '9999'")
    with pytest.raises(LedgerSchemaError, match="9999"):
        await ledger_of(path).open(NODE, plans=plan_of)
    with pytest.raises(LedgerSchemaError, match="unknown to this release"):
        upgrade(f"sqlite:///{path}")


async def refusal(path: Path) -> str:
    """Return the error message, which must be the same for opening and migrating."""
    with pytest.raises(LedgerSchemaError) as opening:
        await ledger_of(path).open(NODE, plans=plan_of)
    with pytest.raises(LedgerSchemaError) as migrating:
        upgrade(f"sqlite:///{path}")
    assert str(opening.value) == str(migrating.value)
    return str(opening.value)


async def test_non_database_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "notes.txt"
    path.write_text("these are not the rows you are looking for\n" * 100)
    assert await refusal(path) == (
        f"the ledger at {path} can't be used: the file is not a SQLite database; use another file, or restore this "
        "one from a backup"
    )


async def test_directory_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "ledger"
    path.mkdir()
    assert await refusal(path) == (
        f"the ledger at {path} can't be used: it is a directory, not a file; fix that and start again"
    )
    assert files_in(tmp_path) == ["ledger"]


async def test_unreadable_file_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = make_file(tmp_path)

    def may_not(of: Path, mode: int) -> bool:
        return False

    # Root may read every file, so the answer of the operating system is planted.
    monkeypatch.setattr("os.access", may_not)
    assert await refusal(path) == (
        f"the ledger at {path} can't be used: no permission to read and write the file; fix that and start again"
    )
    assert files_in(tmp_path) == [path.name]


async def test_busy_database_is_unavailable(tmp_path: Path) -> None:
    path = tmp_path / "ledger.sqlite3"
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN EXCLUSIVE")
        with pytest.raises(LedgerUnavailableError, match="keeps writing to the file; fix that and start again"):
            migrate.upgrade_database(SqliteDialect(make_url(f"sqlite:///{path}"), busy_timeout_ms=10))


def test_missing_directory_is_reported(tmp_path: Path) -> None:
    with pytest.raises(LedgerUnavailableError, match="its directory must"):
        upgrade(f"sqlite:///{tmp_path / 'missing' / 'ledger.sqlite3'}")


def test_audit_entries_survive_the_copy_of_their_table(tmp_path: Path) -> None:
    path = tmp_path / "ledger.sqlite3"
    config = migrate.configuration()
    engine = create_engine(f"sqlite:///{path}")

    with engine.begin() as connection:
        config.attributes["connection"] = connection
        command.upgrade(config, "0008")
        for table in ("saga_definition", "saga", "audit_entry"):
            names = [row.name for row in connection.exec_driver_sql(f"PRAGMA table_info({table})")]
            values = tuple("2026-01-02 03:04:05.000006" if name.endswith("_time") else "1" for name in names)
            connection.exec_driver_sql(f"INSERT INTO {table} VALUES ({', '.join('?' * len(names))})", values)

    engine.dispose()
    (before,) = query(path, "SELECT * FROM audit_entry")
    upgrade(f"sqlite:///{path}")
    assert query(path, "SELECT * FROM audit_entry") == [(*before, "")]  # with an empty `secret_details`

"""Recognizes SQL statements by their text."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper

STATEMENT_START = r"(?:\s|\(|--[^\n]*\n|/\*(?:[^*]|\*(?!/))*\*/)*"
_CHANGES = r"INSERT\s+INTO|(?<!FOR\s)(?<!KEY\s)UPDATE\s|DELETE\s+FROM|MERGE\s+INTO"
_VERBS = "INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CREATE|ALTER|DROP|CALL|DO|EXEC|EXECUTE"
WRITE = re.compile(rf"{STATEMENT_START}(?:(?:{_VERBS})\b|WITH\b.*\b(?:{_CHANGES}))", re.IGNORECASE | re.DOTALL)
OF_BARRIER = re.compile(r"\s*(?:INSERT INTO|UPDATE|DELETE FROM) \S*amends_barrier")
_COMMIT = re.compile(rf"{STATEMENT_START}(?:COMMIT|END)\b", re.IGNORECASE)


def statement_starts(text: str) -> list[int]:
    """A semicolon in a literal counts too, which errs towards an unknown outcome."""
    if ";" not in text:
        return [0]
    return [0, *(semicolon.end() for semicolon in re.finditer(r";(?!\s*$)", text))]


def is_commit(text: str) -> bool:
    """Return whether the text has a COMMIT statement."""
    return any(_COMMIT.match(text, start) for start in statement_starts(text))


def is_write(text: str) -> bool:
    """Return whether the text has a statement that may change the application's rows."""
    return any(WRITE.match(text, start) for start in statement_starts(text)) and not OF_BARRIER.match(text)


def django_statement_text(sql: Any, connection: BaseDatabaseWrapper) -> str:
    """Return the text of a statement, which psycopg also takes as bytes or as a `sql.Composed`."""
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    return str(sql.as_string(connection.connection) if hasattr(sql, "as_string") else sql)

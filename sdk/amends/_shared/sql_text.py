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


def django_statement_text(sql: Any, connection: BaseDatabaseWrapper) -> str:
    """Return the text of a statement, which psycopg also takes as bytes or as a `sql.Composed`."""
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    return str(sql.as_string(connection.connection) if hasattr(sql, "as_string") else sql)

"""Finds the ledger's schema when `AMENDS_LEDGER_SCHEMA` is unset.

A second, empty ledger would run a repeated start again, so a changed `search_path` must not hide the first one. But
applications also use `search_path` to stay apart, even when they run the same code. The *login* tells the two cases
apart: the role, and the path that the connection itself sets. Equal logins always get the same path from the server,
so they cannot have been kept apart by it. Each node records its login in the ledger.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import func, literal_column, select, table, text

from amends_coordinator.logger import get_logger
from amends_coordinator.ports.ledger import LedgerSchemaError
from amends_coordinator.ports.ledger.cluster import EMBEDDED_NAME, Application

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import Connection, Row

OWN_SCHEMA = "amends_ledger"
MAX_NAME_BYTES = 63

_DEFAULT_PATH = '"$user", public'
_SESSION = text("""
SELECT current_user, current_schema(), setting, source IN ('client', 'session')
FROM pg_settings WHERE name = 'search_path'
""")
_LEDGERS = text("""
SELECT nspname AS schema, nspname = ANY(current_schemas(false)) AS is_on_path, pg_get_userbyid(saga.relowner) AS owner,
    has_schema_privilege(pg_namespace.oid, 'USAGE') AND has_table_privilege(node.oid, 'SELECT') AS is_readable
FROM pg_namespace
JOIN pg_class AS saga ON saga.relnamespace = pg_namespace.oid AND saga.relname = 'saga'
JOIN pg_attribute ON attrelid = saga.oid AND attname = 'input_hash_recipe'
LEFT JOIN pg_class AS node ON node.relnamespace = pg_namespace.oid AND node.relname = 'node'
ORDER BY array_position(current_schemas(false), nspname), nspname
""")

_log = get_logger(__name__)


class Session(NamedTuple):
    """The role and the search path of a connection."""

    role: str
    current_schema: str | None
    path: str
    sets_path: bool

    @classmethod
    def of(cls, connection: Connection) -> Session:
        return cls(*connection.execute(_SESSION).one())

    @property
    def login(self) -> str:
        return json.dumps([self.role, self.path if self.sets_path else None])

    @property
    def chooses_schema(self) -> bool:
        """Whether the path selects a schema. Extensions and hosted services only append to the default."""
        first, *rest = (name.strip(' "\\') for name in self.path.split(","))  # Supabase writes "\$user"
        only_appends = self.current_schema == "public" and first in {"$user", "public"} and bool(rest)
        return self.path != _DEFAULT_PATH and not only_appends


class _History(NamedTuple):
    """The logins and the embedded applications that have used a ledger."""

    logins: set[str]
    applications: set[Application]


def find_schema(connection: Connection, session: Session, application: Application | None) -> str:
    """Return the schema of the ledger, or else the schema for a new one. Empty: the search path has none.

    Raises:
        LedgerSchemaError: It is unclear which ledger is meant.
    """
    ledgers = connection.execute(_LEDGERS).all()
    schemas = [ledger.schema for ledger in ledgers]
    if ledgers and ledgers[0].is_on_path:
        return str(schemas[0])
    if session.path == _DEFAULT_PATH and OWN_SCHEMA in schemas:
        return OWN_SCHEMA
    histories = {ledger.schema: _history(connection, ledger) for ledger in ledgers}
    if known := [schema for schema, history in histories.items() if session.login in history.logins]:
        _require_certain(known, histories[known[0]], application)
        return str(known[0])
    chosen = _default_schema(session, histories.get(OWN_SCHEMA), application)
    if schemas and chosen not in schemas:
        _log.warning("the database has other ledgers; set AMENDS_LEDGER_SCHEMA to use one", schemas=schemas[:10])
    return chosen


def _history(connection: Connection, ledger: Row[Any]) -> _History:
    rows: Sequence[Row[Any]] = ()
    if ledger.is_readable:
        node = func.to_jsonb(literal_column("node"))  # An older ledger lacks the columns.
        columns = (func.jsonb_extract_path_text(node, name).label(name) for name in ("login", "application"))
        rows = connection.execute(select(*columns).select_from(table("node", schema=ledger.schema)).distinct()).all()
    logins = {row.login for row in rows if row.login is not None}
    if not logins and ledger.schema == OWN_SCHEMA:
        # Older releases record no login, but created this schema only with the default path.
        logins = {Session(ledger.owner, None, _DEFAULT_PATH, sets_path=False).login}
    return _History(logins, {each for row in rows if (each := Application.from_json(row.application or "null"))})


def _require_certain(schemas: Sequence[str], history: _History, application: Application | None) -> None:
    """A new name with all new services may be a new version, or another application."""
    is_related = not (application and history.applications) or any(
        each.name == application.name or each.services & application.services for each in history.applications
    )
    if len(schemas) > 1 or not is_related:
        raise LedgerSchemaError(
            f"the search_path holds no ledger, and it is unclear whether the one in {' or '.join(schemas)} is meant: "
            "set AMENDS_LEDGER_SCHEMA to that schema, or to a new one for another application"
        )


def _default_schema(session: Session, own: _History | None, application: Application | None) -> str:
    """Return the schema for a login that no ledger knows. `own` describes the ledger in `OWN_SCHEMA`."""
    # With the default path, the grants and the older nodes of a separate coordinator expect the current schema.
    if session.chooses_schema or (application is None and session.path == _DEFAULT_PATH):
        return session.current_schema or ""
    if application is None or own is None or not own.applications:
        return OWN_SCHEMA
    is_ours = any(
        each.name == application.name and (each.name != EMBEDDED_NAME or each.services & application.services)
        for each in own.applications
    )
    return OWN_SCHEMA if is_ours else f"{OWN_SCHEMA}_{application.name}"[:MAX_NAME_BYTES]

"""Finds the ledger's schema when `AMENDS_LEDGER_SCHEMA` is unset.

A second, empty ledger would run a repeated start again, so a changed `search_path` must not hide the first one. But
applications also use `search_path` to stay apart, even when they run the same code. The *login* tells the two cases
apart: the role, and the path that the connection itself sets. Equal logins always get the same path from the server,
so they cannot have been kept apart by it. Each node records its login in the ledger.

The lookup takes the first ledger on the path, or else the one in `amends_ledger` if the path is PostgreSQL's default,
or else the one that this login has used. That last one comes first if the others belong to another login or
application.

Behind a pooler, a `SET` may have changed the session's path or role. Another client may have left it behind, or the
pooler may run it on purpose, as PgBouncer's `connect_query` does. PostgreSQL cannot tell which. The lookup then runs
with and without the `SET`, and refuses if the wrong guess would create a second ledger or join another one.

A pooler may also ignore the path in the URL's `options`. In both cases a direct connection would have another login.
The node records that login on a further line, marked `maybe`. It then neither joins the ledger nor creates another one.
"""

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from psycopg import ConnectionInfo
from sqlalchemy import Connection, Row, func, literal_column, select, table, text

from amends._warnings.entries.coordinator import OTHER_LEDGERS
from amends_coordinator.logger import get_logger, warn_at_start
from amends_coordinator.ports.ledger import LedgerSchemaError
from amends_coordinator.ports.ledger.cluster import EMBEDDED_NAME, Application

OWN_SCHEMA = "amends_ledger"
MAX_NAME_BYTES = 63

_MAYBE = "maybe: "
_DEFAULT_PATH = '"$user", public'
_URL_PATH = re.compile(r"search_path=((?:\\ |\S)*)")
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
        first, *rest = _names(self.path)
        only_appends = self.current_schema == "public" and first in {"$user", "public"} and bool(rest)
        return self.path != _DEFAULT_PATH and not only_appends


class _History(NamedTuple):
    """The logins and the embedded applications that have used a ledger."""

    logins: set[str]
    applications: set[Application]

    def is_related(self, application: Application | None) -> bool:
        """Return False for a new name with all new services, which may be a new version or another application."""
        if not (application and self.applications):
            return True
        return any(
            other.name == application.name or other.services & application.services for other in self.applications
        )


class _View:
    """The ledgers as one role and search path see them. Create it while those settings are in effect."""

    def __init__(self, connection: Connection, application: Application | None) -> None:
        self.session = Session.of(connection)
        self.application = application
        ledgers = connection.execute(_LEDGERS).all()
        self.histories: dict[str, _History] = {ledger.schema: _history(connection, ledger) for ledger in ledgers}
        self.readable: set[str] = {ledger.schema for ledger in ledgers if ledger.is_readable}

        self.related = {name for name, history in self.histories.items() if history.is_related(application)}
        self.maybe_used = self.related & self._used_by(_MAYBE + self.session.login)

        used = self._used_by(self.session.login)
        first = _first_on_path(self.session, ledgers)
        is_ours = first in self.related and self.may_have_used(first)
        # A ledger on the path must not replace the one that this login and application have used.
        has_used_any = bool(used & self.related or self.maybe_used)
        self.on_path = first if is_ours or not has_used_any else ""
        self.matches = {self.on_path} if self.on_path else used

    def may_have_used(self, schema: str) -> bool:
        """Older releases, and nodes that were given the schema, record no login."""
        logins = self.histories[schema].logins
        return schema in self.readable and (self.session.login in logins or not any(logins))

    def _used_by(self, login: str) -> set[str]:
        return {name for name, history in self.histories.items() if login in history.logins}


def find_schema(connection: Connection, client: ConnectionInfo, application: Application | None) -> tuple[str, str]:
    """Return the schema of the ledger or else of a new one, and the logins to record. No schema: the path has none.

    Raises:
        LedgerSchemaError: It is unclear which ledger is meant.
    """
    url_paths = _URL_PATH.findall(client.options)
    url_path: str = url_paths[-1].replace("\\ ", " ") if url_paths else ""

    connection.exec_driver_sql("BEGIN READ ONLY; SAVEPOINT login")  # A pooler keeps a transaction on one session.
    try:
        session = Session.of(connection)
        ledgers = connection.execute(_LEDGERS).all()
        uses_url_path = bool(url_path) and _names(url_path) == _names(session.path)
        undo_set(connection, client, keeps_path=uses_url_path)
        login = Session.of(connection)
        ignores_url = bool(url_path) and not login.sets_path
        is_clear = len(ledgers) == 1 or (session.sets_path and session.chooses_schema)
        if login == session and is_clear and not ignores_url:
            schema = _first_on_path(session, ledgers)
            if schema:
                return schema, login.login  # Reading the `node` tables would wait for another node's migration.

        view = _View(connection, application)
        if login == session:
            schema = _choose(view)
            logins = login.login
        else:
            # This reverts `undo_set`, so the second view sees the session with its `SET`.
            connection.exec_driver_sql("ROLLBACK TO SAVEPOINT login")
            schema, logins = _choose_after_set(view, _View(connection, application))
    finally:
        if not connection.invalidated:
            connection.exec_driver_sql("ROLLBACK")

    if not ignores_url:
        return schema, logins
    ledgers_on_url_path = (name for name in _names(url_path) if name in view.histories)
    meant = next(ledgers_on_url_path, schema)
    if meant != schema:
        raise LedgerSchemaError(
            f"the pooler ignores the URL's search_path, which selects the ledger in {meant}: "
            "set AMENDS_LEDGER_SCHEMA to the schema of this application's ledger"
        )
    direct_session = login._replace(path=url_path, sets_path=True)
    return schema, f"{logins}\n{_MAYBE}{direct_session.login}"


def _names(path: str) -> list[str]:
    return [name.strip(' "\\') for name in path.split(",")]  # Supabase writes "\$user"


def _first_on_path(session: Session, ledgers: Sequence[Row[Any]]) -> str:
    """Return the schema of the first ledger on the path, or "". The default path also includes `OWN_SCHEMA`."""
    if ledgers and ledgers[0].is_on_path:
        return str(ledgers[0].schema)
    if session.path == _DEFAULT_PATH and any(ledger.schema == OWN_SCHEMA for ledger in ledgers):
        return OWN_SCHEMA
    return ""


def undo_set(connection: Connection, client: ConnectionInfo, *, keeps_path: bool) -> None:
    """Restore the login's role and path for this transaction."""
    # Only if needed: before PostgreSQL 17.1 and its backports, rolling this back also resets the session's role.
    if connection.exec_driver_sql("SELECT session_user").scalar_one() != client.user:
        connection.exec_driver_sql("SET LOCAL SESSION AUTHORIZATION DEFAULT")
    connection.exec_driver_sql("SET LOCAL role TO DEFAULT")
    if not keeps_path:  # A pooler that tracks the path applies the URL's own `options` with SET.
        connection.exec_driver_sql("SET LOCAL search_path TO DEFAULT")


def _choose(view: _View) -> str:
    if view.on_path or (len(view.matches) == 1 and view.matches <= view.related):
        return min(view.matches)

    chosen = _default_schema(view.session, view.histories.get(OWN_SCHEMA), view.application)
    unclear = (view.maybe_used - {chosen}) or view.matches
    if unclear:
        raise LedgerSchemaError(
            "the search_path holds no ledger of this application, and it is unclear whether the one in "
            f"{' or '.join(sorted(unclear))} is meant: set AMENDS_LEDGER_SCHEMA to that schema, or to a new one for "
            "another application"
        )

    if view.histories and chosen not in view.histories:
        others = list(view.histories)[:10]
        event = "the database has other ledgers; set AMENDS_LEDGER_SCHEMA to use one"
        warn_at_start(_log, event, OTHER_LEDGERS(chosen), schemas=others)
    return chosen


def _choose_after_set(login: _View, current: _View) -> tuple[str, str]:
    """Choose a schema that is right whether or not the `SET` was meant for this application."""
    selects_schema = current.session.current_schema not in {None, login.session.current_schema}
    candidates = {name: view for view in (current, login) for name in view.matches & view.related}
    if len(candidates) > 1:
        candidates = {name: view for name, view in candidates.items() if view.may_have_used(name)}

    both_logins = f"{current.session.login}\n{_MAYBE}{login.session.login}"
    for name, view in candidates.items():
        if len(candidates) == 1 and (name in current.matches or not selects_schema):
            logins = login.session.login if view is login else both_logins
            return name, logins

    related = (current.readable & current.related) | (login.readable & login.related)
    if selects_schema:
        new_schema = _default_schema(current.session, login.histories.get(OWN_SCHEMA), login.application)
        if not (candidates or related or new_schema in login.histories):
            return new_schema, both_logins
    else:
        new_schema = _choose(login)
        if not candidates and related <= {new_schema}:
            return new_schema, login.session.login
    unclear = {*candidates, *related} or {new_schema}
    raise LedgerSchemaError(
        f"a SET has changed this session to role {current.session.role} and search_path {current.session.path}, so it "
        f"is unclear whether the ledger in {' or '.join(sorted(unclear))} is meant: set "
        "AMENDS_LEDGER_SCHEMA to that schema or to a new one, or make the pooler's other clients use SET LOCAL"
    )


def _history(connection: Connection, ledger: Row[Any]) -> _History:
    rows: Sequence[Row[*tuple[Any, ...]]] = ()
    if ledger.is_readable:
        node = func.to_jsonb(literal_column("node"))  # An older ledger lacks the columns.
        columns = (func.jsonb_extract_path_text(node, name).label(name) for name in ("login", "application"))
        rows = connection.execute(select(*columns).select_from(table("node", schema=ledger.schema)).distinct()).all()
    logins = {login for row in rows if row.login is not None for login in row.login.split("\n")}
    if not logins and ledger.schema == OWN_SCHEMA:
        # Older releases record no login, but created this schema only with the default path.
        logins = {Session(ledger.owner, None, _DEFAULT_PATH, sets_path=False).login}
    applications = (Application.from_json(row.application or "null") for row in rows)
    return _History(logins, {application for application in applications if application})


def _default_schema(session: Session, history: _History | None, application: Application | None) -> str:
    """Return the schema for a login that no ledger knows. `history` describes the ledger in `OWN_SCHEMA`."""
    # With the default path, the grants and the older nodes of a separate coordinator expect the current schema.
    if session.chooses_schema or (application is None and session.path == _DEFAULT_PATH):
        return session.current_schema or ""
    if application is None or history is None or not history.applications:
        return OWN_SCHEMA
    is_ours = any(
        other.name == application.name and (other.name != EMBEDDED_NAME or other.services & application.services)
        for other in history.applications
    )
    return OWN_SCHEMA if is_ours else f"{OWN_SCHEMA}_{application.name}"[:MAX_NAME_BYTES]

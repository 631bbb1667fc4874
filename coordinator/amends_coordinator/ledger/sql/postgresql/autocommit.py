"""Commits a batch as a transaction of one statement, without BEGIN, settings or COMMIT.

That takes one round trip, and the writer's thread releases the GIL once. It gives up three things that an explicit
transaction has, so the statement writes nothing unless it can do without them:

* **Its settings.** They are set for the session instead, so the connection must not pass through a pooler.
* **A COMMIT that can be cancelled.** Only that ends the wait for a synchronous standby, so the server must have none.
* **The timeout between the statements.** A network may deliver a statement long after its client has given up. So a
  statement expires once the same timeout has passed since the one before it, by the server's clock.

An ordinary transaction then writes what the statement has left out.
"""

import json
from collections.abc import Mapping

from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGconn, PGresult

from amends_coordinator.ledger.sql.postgresql import pipeline, primary

CONDITION = f"""
    AND current_setting('synchronous_standby_names') = '' AND NOT ({primary.MAY_BE_READ_ONLY})
    AND now() < current_setting('amends.expiry')::timestamptz
"""
"""Part of the statement's fence, because a reload can change the server's settings under an open connection."""

RENEWAL = """
    set_config('amends.expiry', (now() + current_setting('idle_in_transaction_session_timeout')::interval)::text, false)
"""
"""Part of the statement's result, which the server evaluates after the fence."""

_SESSION_SETTINGS = {"plan_cache_mode": "force_generic_plan", "default_transaction_isolation": "read committed"}
_SET_SESSION = f"""
WITH applied AS MATERIALIZED (
    SELECT set_config(key, value, false) FROM json_each_text($1) WHERE current_setting(key, true) IS NOT NULL
    UNION ALL {primary.ALLOW_WRITES}
) SELECT count(*), {RENEWAL} FROM applied
"""  # noqa: S608 - it has no values


def set_session(connection: PGconn, settings: Mapping[str, str]) -> None:
    """Apply those settings that the server knows, for the life of the connection."""
    values = json.dumps({**settings, **_SESSION_SETTINGS})
    _checked(connection.exec_params(_SET_SESSION.encode(), [values.encode()]))


def execute(connection: PGconn, statement: pipeline.Statement, prepared: dict[str, bytes]) -> PGresult:
    """Run and commit a statement. `prepared` is that of `pipeline.execute`.

    Raises:
        psycopg.Error: The statement or the connection failed.
    """
    if (name := prepared.get(statement.text)) is None:
        name = b"amends_%d" % len(prepared)
        _checked(connection.prepare(name, statement.text.encode()))
        prepared[statement.text] = name
    return _checked(connection.exec_prepared(name, statement.parameters, statement.formats))


def _checked(result: PGresult) -> PGresult:
    if result.status not in (ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK):
        raise pipeline.error_of(result)
    return result

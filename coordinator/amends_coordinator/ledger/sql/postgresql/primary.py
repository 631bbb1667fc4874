"""Finds the current primary, and tells a server that may be used from one that was replaced.

libpq takes the first host that calls itself a primary, and an old primary keeps doing so until someone stops it. Each
promotion starts a new timeline, so the writable host with the highest timeline is the current one.
"""

import queue
import threading
import time
from collections.abc import Mapping
from contextlib import closing
from typing import Any

import psycopg

from amends._network.tracing import untraced

MAY_BE_READ_ONLY = "pg_is_in_recovery() OR current_setting('default_transaction_read_only')::boolean"
"""A cheap test for every transaction. Only if it is true does `is_read_only` need to run."""

DURABLE_COMMIT = """
CASE WHEN current_setting('synchronous_commit') IN ('off', 'local', 'remote_write')
THEN set_config('synchronous_commit', 'on', true) END
"""
"""Makes the current transaction's commit wait for the disks of the primary and of any synchronous standby."""

_READ_ONLY_DEFAULT = "FROM pg_settings WHERE name = 'default_transaction_read_only'"
_IS_OF_SERVER = "source IN ('configuration file', 'command line', 'environment variable')"
_IS_READ_ONLY = f"SELECT pg_is_in_recovery() OR setting = 'on' AND {_IS_OF_SERVER} {_READ_ONLY_DEFAULT}"

ALLOW_WRITES = f"SELECT set_config(name, 'off', false) {_READ_ONLY_DEFAULT} AND setting = 'on' AND NOT {_IS_OF_SERVER}"
"""Overrides the read-only default of a role or database for the session. That default has hidden the server's too."""

_TIMELINE = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"
_PER_HOST = ("host", "hostaddr", "port")


def is_read_only(connection: psycopg.Connection[Any]) -> bool:
    """Return whether the server is a standby, or a primary that an operator made read-only before a switchover.

    The default of a role or database is overridden instead. The standby shares it, so it cannot mark the old primary.
    """
    return connection.execute(_IS_READ_ONLY).fetchone() == (True,)


def connect(options: Mapping[str, Any], *, timeout_s: float, grace_s: float) -> psycopg.Connection[Any]:
    """Connect to the host with the highest timeline, or to the first of several such hosts.

    All hosts are asked at once, and have `timeout_s` to answer. After a writable one has, the others get `grace_s`.
    """
    hosts = _split_hosts(options)
    if len(hosts) == 1:
        return psycopg.connect(**options)

    answers: queue.SimpleQueue[tuple[int, str | Exception]] = queue.SimpleQueue()
    for index, host in enumerate(hosts):
        threading.Thread(target=_ask, args=(host, index, answers), name="ledger-find-primary", daemon=True).start()

    timelines: dict[int, str] = {}
    errors: dict[int, Exception] = {}
    end_s = time.monotonic() + timeout_s
    for _ in hosts:
        try:
            index, answer = answers.get(timeout=max(0.0, end_s - time.monotonic()))
        except queue.Empty:
            break
        if isinstance(answer, Exception):
            errors[index] = answer
        else:
            timelines[index] = answer
            if answer:
                end_s = min(end_s, time.monotonic() + grace_s)

    if not timelines:
        reasons = "; ".join(str(errors[index]) for index in sorted(errors))
        raise psycopg.OperationalError(reasons or "no host answered")
    # `max` returns the first of equal items, so sorting lets the order of the hosts break a tie.
    newest_index = max(sorted(timelines), key=lambda index: timelines[index])
    return psycopg.connect(**hosts[newest_index])


def _ask(options: Mapping[str, Any], index: int, answers: queue.SimpleQueue[tuple[int, str | Exception]]) -> None:
    try:
        with untraced(), closing(psycopg.connect(**options, autocommit=True)) as connection:
            timeline = _timeline(connection)
    except Exception as error:  # noqa: BLE001 - the caller waits for an answer, and reports it
        answers.put((index, error))
    else:
        answers.put((index, timeline))


def _timeline(connection: psycopg.Connection[Any]) -> str:
    """Return eight hexadecimal digits. A read-only server gets "", which sorts first."""
    if is_read_only(connection):
        return ""
    try:
        return str(connection.execute(_TIMELINE).fetchall()[0][0])
    except psycopg.ProgrammingError, psycopg.NotSupportedError, psycopg.errors.ObjectNotInPrerequisiteState:
        return "0"  # The server hides its log, so the order of the hosts decides.


def _split_hosts(options: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the options of each host. As in libpq, a single port applies to all hosts."""
    lists = {name: str(options[name]).split(",") for name in _PER_HOST if name in options}
    count = max((len(values) for values in lists.values()), default=1)
    hosts: list[dict[str, Any]] = []
    for index in range(count):
        host = {name: values[index % len(values)] for name, values in lists.items()}
        hosts.append({**options, **host})
    return hosts

"""Records what a handler or an effect writes through Django or SQLAlchemy.

`amends.http` reports that a refused step did nothing, which is false after such a write. The first recording installs
the hooks that are still missing. Nothing here imports an ORM before the application has. A service or an effect that
declares `ignore_database_writes` is never recorded.

A write counts if it is committed before the refusal. In a client-driven effect, it counts even if its transaction is
still open. It does not count if the refusal rolls it back, if it is an `UPDATE` or `DELETE` that matches no row, or if
it comes before a `send(..., ignore_database_writes=True)`.

An earlier attempt may have made a write that this one skips, as with `get_or_create`. So if the action queries the
database before its request, `sealed=` applies to a retry only if this process saw that no earlier attempt wrote.
"""

from __future__ import annotations

import asyncio
import gc
import re
import sys
import threading
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar, cast
from weakref import WeakKeyDictionary, ref

from amends._inference import started_work
from amends._support import engine_events
from amends._support.sql_text import OF_BARRIER, django_statement_text, is_commit, is_write, statement_starts

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator
    from contextlib import AbstractContextManager

    from django.db.backends.base.base import BaseDatabaseWrapper
    from sqlalchemy import Connection
    from sqlalchemy.engine import ExceptionContext

T = TypeVar("T")

_READ = re.compile(r"\bFROM\s(?!\S*amends_barrier|\S*forgotten_before)", re.IGNORECASE)
_SAVEPOINT = re.compile(r"(ROLLBACK TO )?SAVEPOINT (\w+)")

REMEMBERED_CALLS = 1024

_Test: TypeAlias = "Callable[[], bool]"
"""Returns whether some work goes on."""


@dataclass(eq=False, slots=True)
class _Write:
    committed: bool = False

    def commit(self) -> None:
        self.committed = True


class DatabaseWrites:
    """The writes of one action or effect. Those before an HTTP request count, and those beside a refused one.

    Code that has seen the latest refusal writes on purpose, as in `except HttpRejected`. Its writes do not count.

    Args:
        in_earlier_attempt: Whether an earlier attempt of this call may have committed writes. None if this process
            has not seen every attempt.

    Attributes:
        has_queried: A statement has read or tried to change the application's rows.
        may_have_missed: A request has ended after an import that came too late to watch every statement.
    """

    __slots__ = (
        "_counted",
        "_in_earlier_attempt",
        "_is_recording",
        "_owners",
        "_refusal",
        "_threads",
        "_transactions",
        "_watched_count",
        "_writes",
        "has_queried",
        "may_have_missed",
    )

    def __init__(self, *, in_earlier_attempt: bool | None = False) -> None:
        self._in_earlier_attempt = in_earlier_attempt
        self._writes: list[_Write] = []
        # Each test comes with the refusal that was known when its work began. A thread's entry ends with its work.
        self._transactions: dict[_Test, BaseException | None] = {}
        self._threads: dict[ref[_Test], BaseException | None] = {}
        self._counted = 0
        self._is_recording = True
        self._refusal: BaseException | None = None
        self._owners: set[asyncio.Task[Any]] = set()
        self._watched_count = 0
        self.has_queried = False
        self.may_have_missed = False

    @contextmanager
    def recording(self) -> Generator[None]:
        """Record the writes of the block, and of its tasks, threads and calls in thread pools."""
        _watch_loaded_orms()
        self._watched_count = len(watched_orms)
        self.add_owner()
        outer = _recorders.get()
        _recorders.set((*outer, self))
        try:
            yield
        finally:
            self._is_recording = False
            self._owners = set()
            _recorders.set(outer)  # A token would fail if the block ended in another task.

    def add_owner(self) -> None:
        """Do not wait for the current task after a refusal, because it waits for the request."""
        if watched_orms and self._is_recording:
            with suppress(RuntimeError):  # no loop
                if (task := asyncio.current_task()) is not None:
                    self._owners.add(task)

    def seen_refusal(self) -> BaseException | None:
        """Return the latest refusal, if the calling code has seen it."""
        seen = (_refusal_of_task.get(), sys.exception(), getattr(_handed_over, "refusal", None))
        refusal = self._refusal
        if refusal is not None and any(_holds(error, refusal) for error in seen):
            return refusal
        return None

    def begin(self, may_commit: _Test) -> None:
        """Announce a write, with a test of whether its statement or transaction is still open."""
        if self._is_recording:
            self._transactions[may_commit] = self.seen_refusal()

    def allow(self) -> None:
        """Let the writes so far stay, unless an earlier refusal has counted them."""
        if self._refusal is None:
            self._counted = 0

    def add_thread(self, is_running: _Test) -> None:
        """Record a thread, or a call in a thread pool."""
        if self._is_recording:
            self._threads[ref(is_running, self._threads.pop)] = self.seen_refusal()

    def add(self, write: _Write) -> None:
        """Record a write, unless a task has outlived the block."""
        if self._is_recording:
            self._writes.append(write)
            if self._refusal is not None and self.seen_refusal() is None:
                self._counted = len(self._writes)

    def count(self, refusal: BaseException | None = None) -> None:
        """Count the writes so far, because a request of this task has ended."""
        if refusal is not None:
            self._refusal = refusal
            _refusal_of_task.set(refusal)
        self._counted = len(self._writes)
        _watch_loaded_orms()
        self.may_have_missed = self._watched_count < len(watched_orms)
        if self._in_earlier_attempt is None and self.has_queried:
            self._in_earlier_attempt = True  # As with `get_or_create`, the query may have found that attempt's row.

    def _running_threads(self) -> Iterator[BaseException | None]:
        """Yield the refusal that each running thread or pool call has seen."""
        for reference, seen in self._threads.copy().items():
            is_running = reference()
            if is_running and is_running():
                yield seen

    @property
    def may_commit(self) -> bool:
        """Whether a write before a refusal, or beside one, is in an open transaction."""
        refusal = self._refusal
        transactions = self._transactions.copy().items()
        return refusal is not None and any(seen is not refusal and is_open() for is_open, seen in transactions)

    @property
    def has_running_work(self) -> bool:
        """Whether a task or thread that has not seen the refusal may yet write."""
        if self._refusal is None or not watched_orms:
            return False
        if any(seen is not self._refusal for seen in self._running_threads()):
            return True
        return any(
            self in context.get(_recorders, ()) and context.get(_refusal_of_task) is not self._refusal
            for context in started_work.task_contexts(set(self._owners))
        )

    @property
    def in_earlier_attempt(self) -> bool:
        """Whether an earlier attempt of this call may have committed writes that this one skips."""
        return bool(self._in_earlier_attempt)

    @property
    def is_clean(self) -> bool:
        """Whether it is certain that no attempt so far has committed a write."""
        is_running = any(True for _ in self._running_threads()) or self.has_running_work
        is_complete = self._in_earlier_attempt is False and not self.may_have_missed
        return is_complete and not is_running and not any(write.committed for write in self._writes)

    @property
    def executed(self) -> bool:
        """Whether any write counts, even if its transaction is open or has rolled back."""
        return self._counted > 0

    @property
    def committed(self) -> bool:
        """Whether a write that counts has been committed."""
        return self.executed and any(write.committed for write in self._writes[: self._counted])


def _holds(error: BaseException | None, refusal: BaseException) -> bool:
    """Return whether an exception is the refusal, was raised from it, or is a group that has it."""
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        return any(_holds(exception, refusal) for exception in group.exceptions)
    return error is not None and any(linked is refusal for linked in (error, error.__cause__, error.__context__))


class EarlierAttempts:
    """What one participant knows about the writes of its calls' earlier attempts. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._writing_methods: set[str] = set()
        self._last_clean_attempt: dict[object, int] = {}

    def recorder(self, method: str, key: object, attempt: int) -> DatabaseWrites:
        """Return the recorder for an attempt."""
        if attempt <= 1 or self._last_clean_attempt.get(key) == attempt - 1:
            return DatabaseWrites()
        return DatabaseWrites(in_earlier_attempt=True if method in self._writing_methods else None)

    def remember(self, method: str, key: object, attempt: int, writes: DatabaseWrites) -> None:
        """Keep the result of an attempt that has made an HTTP request."""
        with self._lock:
            self._last_clean_attempt.pop(key, None)
            if writes.committed:
                self._writing_methods.add(method)
            elif writes.is_clean:
                self._last_clean_attempt[key] = attempt
                if len(self._last_clean_attempt) > REMEMBERED_CALLS:
                    oldest = next(iter(self._last_clean_attempt))
                    del self._last_clean_attempt[oldest]


_recorders: ContextVar[tuple[DatabaseWrites, ...]] = ContextVar("amends_database_writes", default=())
_refusal_of_task: ContextVar[BaseException | None] = ContextVar("amends_refusal_of_task", default=None)
_handed_over = threading.local()
"""Holds the refusal that a thread's starter had seen. `asyncio.to_thread` would hide a context variable."""
_lock = threading.Lock()
watched_orms: list[str] = []
"""The module of each ORM whose hooks are installed."""
_uncommitted: WeakKeyDictionary[Connection, list[_Write | str]] = WeakKeyDictionary()
"""The writes of each open SQLAlchemy transaction, and between them the names of its savepoints."""


def watch_django_connections(connections: Iterable[BaseDatabaseWrapper]) -> None:
    """Watch connections that may have been opened before the first recording."""
    for connection in connections:
        if _on_django_statement not in connection.execute_wrappers:
            # `execute_wrapper()` removes the last entry, and one of the application's may be installed now.
            connection.execute_wrappers.insert(0, _on_django_statement)


def _watch_loaded_orms() -> None:
    for module, watch in (("django.db", _watch_django), ("sqlalchemy.event", watch_sqlalchemy)):
        if module in sys.modules and module not in watched_orms:
            with _lock:
                if module not in watched_orms:
                    watch()
                    if not watched_orms:
                        started_work.follow_threads(_recorders.get, _follow_thread)
                    watched_orms.append(module)


def _follow_thread(is_running: _Test) -> Callable[[], AbstractContextManager[None]]:
    recorders = _recorders.get()
    for recorder in recorders:
        recorder.add_thread(is_running)
    return partial(_in_thread, recorders, recorders[-1].seen_refusal(), is_running)


@contextmanager
def _in_thread(
    recorders: tuple[DatabaseWrites, ...], refusal: BaseException | None, _kept_alive: _Test
) -> Generator[None]:
    outer = getattr(_handed_over, "refusal", None)
    token = _recorders.set(recorders)
    _handed_over.refusal = refusal
    try:
        yield
    finally:
        _recorders.reset(token)
        _handed_over.refusal = outer


def _announce(text: str, may_commit: _Test) -> None:
    """Call this before the statement runs, because an insert that fails may have met an earlier attempt's row."""
    writes = is_write(text)
    for recorder in _recorders.get():
        if writes or (not recorder.has_queried and _READ.search(text) and not OF_BARRIER.match(text)):
            recorder.has_queried = True
        if writes:
            recorder.begin(may_commit)


def _record(text: str, cursor: Any) -> _Write | None:
    """Record a statement that has run, if it changed any of the application's rows."""
    if not is_write(text):
        return None
    has_row_count = len(statement_starts(text)) == 1 and text.lstrip()[:6].upper() in {"UPDATE", "DELETE"}
    if has_row_count and cursor.rowcount == 0 and cursor.description is None:
        return None  # With RETURNING, SQLite counts the rows only as they are fetched.
    write = _Write()
    for recorder in _recorders.get():
        recorder.add(write)
    return write


def _watch_django() -> None:
    from django.conf import settings
    from django.db import connections
    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.db.backends.signals import connection_created

    connection_created.connect(_on_django_connection)
    # Django lists only this thread's connections. Those of views and of the async ORM may be open already.
    wrappers = (candidate for candidate in gc.get_objects() if issubclass(type(candidate), BaseDatabaseWrapper))
    watch_django_connections(connection for connection in wrappers if hasattr(connection, "execute_wrappers"))
    if settings.configured:  # `gc.freeze`, as before a fork, hides objects from that search.
        watch_django_connections(connections.all(initialized_only=True))


def _on_django_connection(connection: BaseDatabaseWrapper, **_: Any) -> None:
    watch_django_connections([connection])


def _on_django_statement(run: Callable[..., T], sql: Any, params: Any, many: bool, context: Any) -> T:
    if not _recorders.get():
        return run(sql, params, many, context)
    connection: BaseDatabaseWrapper = context["connection"]
    text = django_statement_text(sql, connection)
    is_running = True
    hook = None
    try:
        _announce(text, lambda: is_running or hook in connection.run_on_commit)
        result = run(sql, params, many, context)
        if (write := _record(text, context["cursor"])) is None:
            return result
        if connection.in_atomic_block and connection.commit_on_exit:
            connection.on_commit(write.commit)
            # Django skips the hooks that follow one that raises, as one that sends a request may.
            hook = connection.run_on_commit.pop()
            connection.run_on_commit.insert(0, hook)
        else:  # Autocommit, or a manual transaction, whose end Django does not report.
            write.commit()
        return result
    finally:
        is_running = False


def watch_sqlalchemy() -> None:
    """Add the listeners. A service without the promise does this early, because its first step cannot do it safely."""
    engine_events.listen(
        before_cursor_execute=_before_sqlalchemy_statement,
        after_cursor_execute=_on_sqlalchemy_statement,
        handle_error=_on_sqlalchemy_error,
        commit=_on_sqlalchemy_commit,
        commit_twophase=_on_sqlalchemy_commit,
        rollback=_on_sqlalchemy_rollback,
        rollback_twophase=_on_sqlalchemy_rollback,
    )


def _before_sqlalchemy_statement(connection: Connection, _cursor: Any, sql: str, *_: object) -> None:
    if _recorders.get():
        transaction = connection.get_transaction()
        _announce(sql, lambda: transaction is not None and transaction.is_active)


def _on_sqlalchemy_statement(connection: Connection, cursor: Any, sql: str, *_: object) -> None:
    if not _recorders.get():
        return
    if savepoint := _SAVEPOINT.fullmatch(sql):
        pending = _uncommitted.setdefault(connection, [])
        is_rollback, name = savepoint.groups()
        if not is_rollback:
            pending.append(name)
        elif name in pending:
            later_count = pending[::-1].index(name)  # the entries after the latest savepoint with that name
            del pending[len(pending) - later_count :]
    elif (write := _record(sql, cursor)) is not None:
        _uncommitted.setdefault(connection, []).append(write)
    if connection in _uncommitted and _has_committed(connection, sql):
        _on_sqlalchemy_commit(connection)


def _on_sqlalchemy_error(context: ExceptionContext) -> None:
    """A cancelled statement may go on in the driver's thread or on the server."""
    connection = context.connection
    sql = context.statement
    is_cancelled = not isinstance(context.original_exception, Exception)
    if is_cancelled and connection is not None and sql and is_write(sql) and _has_committed(connection, sql):
        for recorder in _recorders.get():
            recorder.add(_Write(committed=True))


def _has_committed(connection: Connection, sql: str) -> bool:
    """Python's sqlite3 sends no BEGIN before a SAVEPOINT, so releasing that savepoint commits too."""
    pooled = connection.connection
    in_transaction: bool | None = getattr(pooled.driver_connection, "in_transaction", None)
    if in_transaction is not None:
        return not in_transaction
    return (
        getattr(pooled.dbapi_connection, "autocommit", None) is True
        or connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT"
        or is_commit(sql)
    )


def _on_sqlalchemy_commit(connection: Connection, *_: object) -> None:
    for write in _uncommitted.pop(connection, ()):
        if isinstance(write, _Write):
            write.commit()


def _on_sqlalchemy_rollback(connection: Connection, *_: object) -> None:
    _uncommitted.pop(connection, None)

"""Detects a PostgreSQL commit that no synchronous standby has confirmed.

If the wait for the standby is cancelled, PostgreSQL reports success with only a warning, and a failover can lose the
transaction. Each connection gets one listener that counts these warnings, so a commit costs no extra round trip.
"""

from collections.abc import Callable
from typing import Any

from amends._storage.barrier.errors import UndecidedError

STANDBY_WAIT = "SyncRepWaitForLSN"
"""The server function that sends the warning, which has no SQLSTATE of its own and a localised text."""

NOTICES_KEPT = 50
_ENGLISH_LOCALES = ("C", "POSIX", "en_", "English_")
_ENGLISH_TEXT = "wait for synchronous replication"
_BELOW_WARNING = ("NOTICE:", "INFO:", "LOG:", "DEBUG:")

_COMMIT_SETTINGS = (
    ("client_min_messages", "warning", ("error",)),
    ("synchronous_commit", "on", ("off", "local", "remote_write")),
)
"""Each setting that a commit depends on, the value that it needs, and those that could let a lost commit pass."""


class CancelledWaits:
    """Counts the warnings of one driver connection.

    Args:
        driver: the connection of psycopg, psycopg2, asyncpg or pg8000.
        execute: runs SQL in the open transaction, and returns its first value if it has one.
    """

    def __init__(self, driver: Any, execute: Callable[[str], object]) -> None:
        self.count = 0
        self._overrides = [
            f"SET LOCAL {name} = {needed}"
            for name, needed, unsafe in _COMMIT_SETTINGS
            if execute(f"SHOW {name}") in unsafe
        ]
        if hasattr(driver, "add_notice_handler"):
            driver.add_notice_handler(self._on_psycopg_notice)
        elif hasattr(driver, "add_log_listener"):
            driver.add_log_listener(self._on_asyncpg_message)
        elif hasattr(driver, "notices"):
            self._is_english = str(execute("SHOW lc_messages")).startswith(_ENGLISH_LOCALES)
            driver.notices = _Notices(self._on_listed_notice)

    def before_commit(self, execute: Callable[[str], object]) -> None:
        """Reset the count, and make sure that the commit waits until it is durable, and that its warning arrives."""
        for override in self._overrides:
            execute(override)
        self.count = 0

    def after_commit(self) -> None:
        """Raise `UndecidedError` if the commit's wait for a synchronous standby was cancelled."""
        if self.count:
            raise UndecidedError(
                "no synchronous standby has confirmed the commit, so a failover may lose it; retry later"
            )

    def _on_psycopg_notice(self, notice: Any) -> None:
        if notice.source_function == STANDBY_WAIT:
            self.count += 1

    def _on_asyncpg_message(self, _connection: object, message: Any) -> None:
        if message.server_source_function == STANDBY_WAIT:
            self.count += 1

    def _on_listed_notice(self, notice: str | dict[bytes, bytes]) -> None:
        if not isinstance(notice, str):  # pg8000 gives the protocol's fields, of which "R" names the server function
            is_cancelled_wait = notice.get(b"R") == STANDBY_WAIT.encode()
        elif self._is_english:  # psycopg2 gives only the text
            is_cancelled_wait = _ENGLISH_TEXT in notice
        else:  # In another language, any warning may be that one.
            is_cancelled_wait = not notice.startswith(_BELOW_WARNING)
        if is_cancelled_wait:
            self.count += 1


class _Notices(list[Any]):
    """The `notices` list of a driver without listeners."""

    def __init__(self, listener: Callable[[Any], None]) -> None:
        super().__init__()
        self._listener = listener

    def append(self, notice: Any, /) -> None:
        self._listener(notice)
        super().append(notice)
        del self[:-NOTICES_KEPT]

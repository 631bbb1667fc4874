"""Remembers each saga's last write, to recognise a resend and to skip unchanged columns.

A write can be recognised as soon as it is sent, because `written_by` names its batch. The row's contents are known only
after the commit is acknowledged.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from amends_coordinator.ports.ledger import Write
from amends_coordinator.sizes import ACKNOWLEDGED_WRITES_BYTES, LAST_WRITES_BYTES, state_bytes

if TYPE_CHECKING:
    from amends_coordinator.core.model.ids import SagaId
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.ports.ledger import NewSaga


STORED_LIMIT = 2_048
"""Beyond this many, acknowledged writes are forgotten. They are never resent, so that only costs a full update."""


@dataclass(eq=False, slots=True)
class _Last:
    content: NewSaga | Write
    batch: str
    size_bytes: int


class LastWrites:
    """The last writes of up to `limit` sagas. Used only by the writer thread."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        # A plain dict scans all its deleted entries to find the oldest one.
        self._of: OrderedDict[SagaId, _Last] = OrderedDict()
        self._stored: OrderedDict[SagaId, None] = OrderedDict()
        self._size_bytes = 0

    def sent(self, content: NewSaga | Write, batch: str) -> None:
        """Record a write that passed the guard but is not committed yet."""
        saga = content.saga
        self._forget(saga.id)
        last = self._of[saga.id] = _Last(content, batch, state_bytes(saga))
        self._size_bytes += last.size_bytes
        while len(self._of) > self._limit or (self._size_bytes > LAST_WRITES_BYTES and len(self._of) > 1):
            self._forget(next(iter(self._of)))

    def _forget(self, saga_id: SagaId) -> None:
        last = self._of.pop(saga_id, None)
        if last is not None:
            self._size_bytes -= last.size_bytes
            self._stored.pop(saga_id, None)

    def stored(self, content: NewSaga | Write) -> None:
        """Record that the write's commit was acknowledged."""
        last = self._of.get(content.saga.id)
        if last is not None and last.content is content:
            self._stored[content.saga.id] = None
            while len(self._stored) > STORED_LIMIT or (
                self._size_bytes > ACKNOWLEDGED_WRITES_BYTES and len(self._stored) > 1
            ):
                self._forget(next(iter(self._stored)))

    def before(self, write: Write) -> Saga | None:
        """Return the stored saga at the version that `write` saw, or None if it is unknown."""
        last = self._of.get(write.saga.id)
        if last is None or write.saga.id not in self._stored:
            return None
        version = last.content.seen_version + 1 if isinstance(last.content, Write) else 1
        return last.content.saga if version == write.seen_version else None

    def was_sent(self, write: Write, batch: str) -> bool:
        """Return whether an equal write was sent in `batch`."""
        last = self._of.get(write.saga.id)
        return last is not None and last.batch == batch and (last.content is write or last.content == write)

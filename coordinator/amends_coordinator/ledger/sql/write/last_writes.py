"""Remembers each saga's last write, to recognise a resend and to skip unchanged columns.

A write can be recognised as soon as it is sent, because `written_by` names its batch. The row's contents are known only
after the commit is acknowledged.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

from msgspec import Struct

from amends_coordinator.sizes import ACKNOWLEDGED_WRITES_BYTES, LAST_WRITES_BYTES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from amends_coordinator.core.model.ids import SagaId
    from amends_coordinator.core.model.saga import Saga
    from amends_coordinator.ledger.sql.write.batch import QueuedWrite
    from amends_coordinator.ports.ledger import NewSaga, Write


SENT_LIMIT = 20_000
"""The number of sagas whose last write is remembered while its outcome is unknown."""

STORED_LIMIT = 2_048
"""Beyond this many, acknowledged writes are forgotten. They are never resent, so that only costs a full update."""


class _Last(Struct):
    content: NewSaga | Write
    version: int
    batch: str
    size_bytes: int


class LastWrites:
    """Used only by the writer thread."""

    def __init__(self) -> None:
        # A plain dict scans all its deleted entries to find the oldest one.
        self._sent: OrderedDict[SagaId, _Last] = OrderedDict()
        self._stored: OrderedDict[SagaId, _Last] = OrderedDict()
        self._size_bytes = 0

    def sent(self, decisions: Sequence[QueuedWrite], batch: str) -> None:
        """Record writes that passed the guard, but whose commit was not acknowledged."""
        self._add(self._sent, decisions, batch, instead_of=self._stored)
        self._trim(self._stored, STORED_LIMIT, LAST_WRITES_BYTES, keep=0)
        self._trim(self._sent, SENT_LIMIT, LAST_WRITES_BYTES)

    def stored(self, decisions: Sequence[QueuedWrite], batch: str) -> None:
        """Record writes whose commit was acknowledged."""
        self._add(self._stored, decisions, batch, instead_of=self._sent)
        self._trim(self._stored, STORED_LIMIT, ACKNOWLEDGED_WRITES_BYTES)

    def before(self, write: Write) -> Saga | None:
        """Return the stored saga at the version that `write` saw, or None if it is unknown."""
        last = self._stored.get(write.saga.id)
        saga = last.content.saga if last is not None and last.version == write.seen_version else None
        # After retention has deleted a saga, another node may start one with its id.
        return saga if saga is not None and saga.created_time == write.saga.created_time else None

    def was_sent(self, decision: QueuedWrite, batch: str) -> bool:
        """Return whether an equal write was sent in `batch`."""
        last, write = self._sent.get(decision.saga_id) or self._stored.get(decision.saga_id), decision.content
        return last is not None and last.batch == batch and (last.content is write or last.content == write)

    def _add(
        self,
        writes: dict[SagaId, _Last],
        decisions: Sequence[QueuedWrite],
        batch: str,
        *,
        instead_of: dict[SagaId, _Last],
    ) -> None:
        size_bytes = self._size_bytes
        for decision in decisions:
            saga_id = decision.saga_id
            if older := writes.pop(saga_id, None) or instead_of.pop(saga_id, None):
                size_bytes -= older.size_bytes
            writes[saga_id] = _Last(decision.content, decision.version, batch, decision.size_bytes)
            size_bytes += decision.size_bytes
        self._size_bytes = size_bytes

    def _trim(self, writes: OrderedDict[SagaId, _Last], limit: int, limit_bytes: int, *, keep: int = 1) -> None:
        """Forget the oldest of `writes`. `limit_bytes` applies to all remembered writes together."""
        while len(writes) > (keep if self._size_bytes > limit_bytes else limit):
            self._size_bytes -= writes.popitem(last=False)[1].size_bytes

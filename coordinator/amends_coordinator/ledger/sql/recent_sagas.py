"""Remembers the rows of large sagas that are getting commands, so that each command need not read them all again.

A bulk repair sends one command per dead letter. The command, its executor and any conflict each load the saga. Every
write raises the saga's version, so a load that finds a remembered version in the saga's row knows the other rows too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from cachetools import TTLCache
from msgspec.structs import replace

from amends_coordinator.core.model.ids import SagaId
from amends_coordinator.core.model.saga import Saga
from amends_coordinator.sizes import RECENT_SAGAS_BYTES, state_bytes

if TYPE_CHECKING:
    from amends_coordinator.ports.ledger import StoredSaga

MIN_INTENTS = 16
"""A smaller saga is simply read."""

KEEP_S = 10.0

VERSIONS_KEPT = 16
"""The executor may write a few more versions while a load is under way. Versions share their unchanged rows."""


class RecentSagas:
    """Used only on the event loop."""

    def __init__(self) -> None:
        self._versions: TTLCache[SagaId, dict[int, Saga]] = TTLCache[SagaId, dict[int, Saga]](
            RECENT_SAGAS_BYTES, KEEP_S, getsizeof=_size_bytes
        )

    def __contains__(self, saga_id: SagaId) -> bool:
        return saga_id in self._versions

    def add(self, saga: Saga, version: int) -> None:
        """Remember a saga that a command has written."""
        if len(saga.intents) >= MIN_INTENTS and state_bytes(saga) <= RECENT_SAGAS_BYTES:
            self._versions[saga.id] = self._versions.get(saga.id, {}) | {version: saga}
            self._trim(self._versions.get(saga.id, {}))

    def update(self, saga: Saga, version: int) -> None:
        """Add a version of a remembered saga. This does not extend its stay."""
        if len(saga.intents) < MIN_INTENTS:
            return
        versions = self._versions.get(saga.id)
        if versions is not None:
            versions[version] = saga
            self._trim(versions)

    def complete(self, head: StoredSaga) -> StoredSaga | None:
        """Add the other rows to a saga of which only its own row was loaded, if they are known."""
        known = self._versions.get(head.saga.id, {}).get(head.version)
        if known is None or known.updated_time != head.saga.updated_time:  # a restored backup repeats versions
            return None
        saga = replace(
            head.saga, plan=known.plan, labels=known.labels, intents=known.intents, dead_letters=known.dead_letters
        )
        return replace(head, saga=saga)

    @staticmethod
    def _trim(versions: dict[int, Saga]) -> None:
        if len(versions) > VERSIONS_KEPT:
            first_added = next(iter(versions))
            del versions[first_added]


def _size_bytes(versions: dict[int, Saga]) -> int:
    last_added = next(reversed(versions.values()))
    return state_bytes(last_added)

"""Collects the types that reflection serves.

In order of priority: the coordinator's own, live participants', other participants', then definitions', newest first. A
file is therefore served in its current form, plus the types that only old sagas still use.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from cachetools import FIFOCache
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from amends_coordinator.definitions.compiled import parse_definition
from amends_coordinator.definitions.errors import DescriptorError
from amends_coordinator.definitions.protobuf.descriptors import set_digest
from amends_coordinator.definitions.protobuf.type_index import TypeIndex

if TYPE_CHECKING:
    from amends_coordinator.core.model.ids import DefinitionVersion
    from amends_coordinator.core.model.plan import StoredDefinition
    from amends_coordinator.engine.registry.registry import Registry
    from amends_coordinator.ports.ledger import Ledger

PAGE_SIZE = 16
"""Definitions per ledger read. Bounds the descriptor sets in memory."""

CAPACITY = 256
"""Distinct descriptor sets to cache. Most definitions of a service share one."""


class KnownTypes:
    """Caches the merged types. Use it on one event loop."""

    def __init__(
        self, own: Sequence[FileDescriptorProto], *, registry: Registry, ledger: Ledger, capacity: int = CAPACITY
    ) -> None:
        self._own, self._registry, self._ledger, self._capacity = own, registry, ledger, capacity
        # FIFO order is registration order, which decides both eviction and merge priority.
        self._definitions: FIFOCache[str, FileDescriptorSet] = FIFOCache(capacity)
        self._read: set[tuple[str, DefinitionVersion]] = set()
        self._merged: tuple[list[FileDescriptorSet], TypeIndex] | None = None
        self._reading, self._merging = asyncio.Lock(), asyncio.Lock()

    def is_own(self, file_name: str | None) -> bool:
        """Return whether a file belongs to the coordinator, so that no definition can change it."""
        return any(file.name == file_name for file in self._own)

    async def index(self) -> TypeIndex:
        """Return the types known so far, merging them again if a source has changed."""
        async with self._merging:
            sources = [*self._registry.schemas().values(), *reversed(list(self._definitions.values()))]
            if self._merged is None or list(map(id, self._merged[0])) != list(map(id, sources)):
                self._merged = sources, await asyncio.to_thread(TypeIndex, self._own, *(each.file for each in sources))
            return self._merged[1]

    async def read_definitions(self) -> None:
        """Read what was registered since the last call, or raise `LedgerUnavailableError`."""
        await self._registry.refresh()
        async with self._reading:
            # Mark each one as read only after it is cached, because the caller may be cancelled at any await.
            for stored in reversed(await self._unread()):
                digest, files = await asyncio.to_thread(_descriptors, stored)
                self._definitions[digest] = self._definitions.pop(digest, files)
                self._read.add((stored.name, stored.version))

    async def _unread(self) -> list[StoredDefinition]:
        """Return unread definitions, newest first, up to the cache's capacity."""
        unread: list[StoredDefinition] = []
        before = None
        # Usually nothing is new and definitions are large, so probe with a single row. That does not work with several
        # nodes, whose registrations may commit out of order.
        limit = 1 if self._read and not self._ledger.shared else PAGE_SIZE
        while len(unread) < self._capacity:
            page = await self._ledger.list_definitions(limit=limit, before=before)
            fresh = [stored for stored in page.definitions if (stored.name, stored.version) not in self._read]
            unread += fresh
            before, limit = page.next, PAGE_SIZE
            if before is None or not fresh:
                break
        return unread


def _descriptors(stored: StoredDefinition) -> tuple[str, FileDescriptorSet]:
    """Return a definition's digest and descriptors. A corrupt definition has none; its own RPCs report it."""
    try:
        descriptors = parse_definition(stored).descriptors
    except DescriptorError:
        descriptors = FileDescriptorSet()
    return set_digest(descriptors), descriptors

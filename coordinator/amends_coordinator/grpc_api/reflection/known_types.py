"""The types that this process knows just now: its own, the participants' and those of the definitions.

A participant that is alive comes before one that is gone, and both before the definitions, the newest of which come
first: so a file that grew over the years is served as it is now, and types that only an old definition still has are
found too. The ledger's definitions are read when something isn't found elsewhere, each of them once.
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

PIECE = 16
"""Definitions that are read at once: so many sets of descriptors are in memory."""

CAPACITY = 256
"""Different sets of descriptors of definitions that are kept; most definitions of a service share theirs."""


class KnownTypes:
    """Where reflection looks. To be used on one event loop.

    Args:
        own: this process' files.
        registry: knows the participants.
        ledger: has the definitions.
        capacity: how many different sets of descriptors of definitions are kept.
    """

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
        """Read the definitions registered since the last call, or raise `LedgerUnavailableError`."""
        async with self._reading:
            # Mark each one as read only after it is cached, because the caller may be cancelled at any await.
            for stored in reversed(await self._unread()):
                digest, files = await asyncio.to_thread(_descriptors, stored)
                self._definitions[digest] = self._definitions.pop(digest, files)
                self._read.add((stored.name, stored.version))

    async def _unread(self) -> list[StoredDefinition]:
        """The newest definitions that haven't been read, at most as many as are kept; newest first."""
        unread: list[StoredDefinition] = []
        before = None
        # Once some have been read there is mostly nothing new, and a definition with its descriptors is no small thing.
        limit = 1 if self._read else PIECE
        while len(unread) < self._capacity:
            page = await self._ledger.list_definitions(limit=limit, before=before)
            fresh = [stored for stored in page.definitions if (stored.name, stored.version) not in self._read]
            unread += fresh
            before, limit = page.next, PIECE
            if before is None or not fresh:
                break
        return unread


def _descriptors(stored: StoredDefinition) -> tuple[str, FileDescriptorSet]:
    """The types of a definition and their fingerprint. One that is damaged has none: who asks for it itself is told."""
    try:
        descriptors = parse_definition(stored).descriptors
    except DescriptorError:
        descriptors = FileDescriptorSet()
    return set_digest(descriptors), descriptors

"""The definitions that this process has compiled: the most recently used ones, within a bound."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from cachetools import LRUCache

from amends_coordinator.definitions.compiled import (
    DEFAULT_LEDGER_NAME,
    CompiledDefinition,
    compile_definition,
    parse_definition,
)
from amends_coordinator.definitions.protobuf.descriptors import set_digest
from amends_coordinator.definitions.protobuf.schema import Schema

if TYPE_CHECKING:
    from google.protobuf.descriptor_pb2 import FileDescriptorSet

    from amends_coordinator.core.model.ids import DefinitionVersion
    from amends_coordinator.core.model.plan import Plan, StoredDefinition

DEFAULT_CAPACITY = 1_000


class Catalog:
    """Compiled definitions by name and version. May be used from several threads.

    What falls out is compiled again when it is asked for; a definition never changes, so nothing can go stale.
    Definitions with the same descriptors share one pool, for as long as one of them is in use.

    Args:
        ledger_name: the ledger's name; keys in UUID form depend on it.
        capacity: how many definitions are kept compiled.
    """

    def __init__(self, *, ledger_name: str = DEFAULT_LEDGER_NAME, capacity: int = DEFAULT_CAPACITY) -> None:
        self._ledger_name = ledger_name
        self._cache: LRUCache[tuple[str, DefinitionVersion], CompiledDefinition] = LRUCache(capacity)
        self._schemas: WeakValueDictionary[str, Schema] = WeakValueDictionary()
        self._lock = threading.Lock()
        self._compiling = threading.Lock()

    def compiled(self, stored: StoredDefinition) -> CompiledDefinition:
        """The compiled form of a stored definition.

        Raises:
            DescriptorError: the stored bytes are not a resolved definition of this release.
        """
        found = self.find(stored.name, stored.version)
        if found is not None:
            return found
        # Whoever asks for what is kept never waits for this: a large schema takes its time, and the event loop asks.
        with self._compiling:
            found = self.find(stored.name, stored.version)
            if found is None:
                schema = self._schema(parse_definition(stored).descriptors)
                found = compile_definition(stored, ledger_name=self._ledger_name, schema=schema)
                with self._lock:
                    self._cache[stored.name, stored.version] = found
            return found

    def find(self, name: str, version: DefinitionVersion) -> CompiledDefinition | None:
        """The compiled form of a definition if it is kept; None where it has to be read and compiled again."""
        with self._lock:
            return self._cache.get((name, version))

    def plan(self, stored: StoredDefinition) -> Plan:
        """The plan of a stored definition. Raises what `compiled` raises."""
        return self.compiled(stored).plan

    def _schema(self, descriptors: FileDescriptorSet) -> Schema:
        digest = set_digest(descriptors)
        schema = self._schemas.get(digest)
        if schema is None:
            schema = Schema(descriptors)
            self._schemas[digest] = schema
        return schema

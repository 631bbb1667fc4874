"""Opens a SQL ledger for the CLI, which reads it while no coordinator is reachable."""

from collections.abc import Callable
from functools import partial

from amends._process.threads import to_thread
from amends_coordinator.core.model.ids import NodeId
from amends_coordinator.core.model.plan import Plan, StoredDefinition
from amends_coordinator.ledger.sql import ledger_name, membership, migrate
from amends_coordinator.ledger.sql.access import Access
from amends_coordinator.ledger.sql.key_rotation import require_keys
from amends_coordinator.ledger.sql.ledger import SqlLedger
from amends_coordinator.ledger.sql.read import older_schema
from amends_coordinator.ledger.sql.read.pool import ReadPool
from amends_coordinator.ledger.sql.read.reads import PlanCache
from amends_coordinator.ledger.sql.schema import REVISION
from amends_coordinator.ports.ledger import LedgerSchemaError
from amends_coordinator.ports.ledger.cluster import ClusterView


class ReadOnlyLedger(SqlLedger):
    """A ledger of this or an earlier release, without a lock, a node row or a writer. Nodes may use it meanwhile."""

    @property
    def shared(self) -> bool:
        return False  # A reader joins no cluster.

    async def open(self, node: NodeId, *, plans: Callable[[StoredDefinition], Plan], lease_s: float = 10.0) -> None:
        del lease_s
        self._dialect.make_read_only()
        revision = await to_thread(migrate.stored_revision, self._dialect)
        if revision is None:
            raise LedgerSchemaError(f"the database at {self._dialect.place} has no ledger in it")

        pool = ReadPool(self._dialect, connections=1, writer=None)
        self._access = Access(node=node, lock=None, writer=None, pool=pool, plans=PlanCache(plans))
        try:
            if revision < REVISION:
                await pool.run(older_schema.adapt_queries)
            self.has_named_keys = await pool.run(ledger_name.has_named_keys)
            if self._settings is not None:
                await pool.run(partial(ledger_name.check_reader, own=self._settings, revision=revision))
            await pool.run(partial(require_keys, dialect=self._dialect))
        except BaseException:
            await self.close()
            raise

    async def cluster(self) -> ClusterView:
        return await self._read(membership.view, self._dialect)

    async def close(self) -> None:
        access = self._opened()
        self._access = None
        await to_thread(access.pool.close)

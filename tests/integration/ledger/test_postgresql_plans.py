"""Statement counts and index use on PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Connection, event

from amends_coordinator.core.model.states import SagaState
from amends_coordinator.ledger.sql import membership
from amends_coordinator.ledger.sql.read import reads
from amends_coordinator.ledger.sql.read.reads import PlanCache
from amends_coordinator.ledger.sql.write import tasks
from amends_coordinator.ports.ledger.filters import SagaFilter
from tests.support.ledger.sagas import NODE, advanced, after, new, plan_of, saga, write
from tests.support.ledger.servers import FaultyDialect, open_server


async def test_many_sagas_cost_as_many_statements_as_one(postgres_ledger: str) -> None:
    ledger, dialect = await open_server(postgres_ledger)
    statements: list[str] = []

    def note(connection: object, cursor: object, statement: str, *rest: object) -> None:
        statements.append(statement)

    def listen(connection: Connection) -> None:
        if not event.contains(connection, "before_cursor_execute", note):
            event.listen(connection, "before_cursor_execute", note)

    dialect.begun = listen
    await ledger.start(new(saga("before")))
    counts: dict[int, tuple[int, int]] = {}
    for size in (1, 200):
        values = [saga(f"order-{size}-{number}") for number in range(size)]
        statements.clear()
        await asyncio.gather(*(ledger.start(new(value)) for value in values))
        starting = len(statements)
        statements.clear()
        decisions = [write(advanced(value, "authorize", time=after(1)), 1) for value in values]
        await asyncio.gather(*(ledger.append(decision) for decision in decisions))
        counts[size] = (starting, len(statements))
    assert counts[200] == counts[1]
    await ledger.close()


def explain(url: str, run_query: Callable[[Connection], object]) -> str:
    """Return the plan that a query's first statement would have on large tables."""
    engine = FaultyDialect(url).writer_engine()
    asked: list[tuple[str, Any]] = []

    def note(connection: object, cursor: object, statement: str, values: object, *rest: object) -> None:
        asked.append((statement, values))

    try:
        with engine.connect() as connection:
            event.listen(engine, "before_cursor_execute", note)
            run_query(connection)
            event.remove(engine, "before_cursor_execute", note)
            # The tables are empty, so that any plan would do.
            connection.exec_driver_sql("SET enable_seqscan = off")
            connection.exec_driver_sql("SET enable_bitmapscan = off")
            connection.exec_driver_sql("SET enable_sort = off")
            statement, values = asked[0]
            rows = connection.exec_driver_sql(f"EXPLAIN {statement}", values).fetchall()
            return "\n".join(str(row[0]) for row in rows)
    finally:
        engine.dispose()


def test_claims_use_the_index_of_due_sagas(postgres_ledger: str) -> None:
    """L1: ended sagas slow neither claims nor restarts."""
    found = explain(
        postgres_ledger, lambda connection: tasks.claim(connection, NODE, now=after(1), limit=5, held=frozenset())
    )
    assert "Index Scan using ix_saga_due" in found
    found = explain(postgres_ledger, lambda connection: membership.retire(connection, NODE))
    assert "using ix_saga_due" in found


def test_retention_uses_its_index(postgres_ledger: str) -> None:
    """L2: recent and purged sagas are not scanned."""
    found = explain(postgres_ledger, lambda connection: tasks.purge(connection, ended_before=after(1), limit=5))
    assert "Index Scan using ix_saga_retention" in found
    assert "Sort" not in found


@pytest.mark.parametrize("states", [frozenset[SagaState](), frozenset({SagaState.COMMITTED})])
def test_lists_use_an_index_and_sort_nothing(postgres_ledger: str, states: frozenset[SagaState]) -> None:

    def first_page(connection: Connection) -> object:
        before = (after(1), saga("x").id)
        return reads.list_sagas(connection, PlanCache(plan_of), SagaFilter(states=states), limit=5, before=before)

    found = explain(postgres_ledger, first_page)
    assert "Scan Backward using ix_saga_state" in found
    assert "Sort" not in found


async def test_writer_prepares_statements_on_a_direct_connection(postgres_ledger: str) -> None:
    ledger, dialect = await open_server(postgres_ledger)
    count, counts = "SELECT count(*) FROM pg_prepared_statements", []
    dialect.begun = lambda connection: counts.append(connection.exec_driver_sql(count).scalar_one())
    for number in range(8):
        await ledger.heartbeat(after(number))
    await ledger.close()
    assert counts[-1] > 0

"""S14: on PostgreSQL, a start that has found its locks free keeps them from others before its rows are visible."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace
from sqlalchemy.exc import OperationalError

from amends_coordinator.ledger.claims import ClaimSelector
from amends_coordinator.ledger.factory import dialect_of, upgrade
from amends_coordinator.ledger.sql.write import locks
from amends_coordinator.ports.ledger import UNLIMITED_QUOTA
from tests.support.ledger.sagas import NODE, START, new, saga

pytestmark = [pytest.mark.slow, pytest.mark.version_matrix]


def start_with(lock_id):
    return replace(new(saga("new")), lock_ids=(lock_id,))


@pytest.fixture
def dialect(postgres_database):
    upgrade(postgres_database)
    return dialect_of(postgres_database)


@pytest.fixture
def other_node(dialect):
    """A transaction beside an uncommitted start that has found the lock "account:1" free."""
    engine = dialect.writer_engine()
    with ExitStack() as stack:
        stack.callback(engine.dispose)
        starting = stack.enter_context(engine.connect())
        dialect.begin_write(starting)
        assert locks.find_blocked(starting, dialect, [start_with("account:1")]) == [False]
        other = stack.enter_context(engine.connect())
        dialect.begin_write(other, wait_briefly=True)
        yield other


def test_another_start_must_wait_only_for_the_same_lock(dialect, other_node):
    starts = [start_with("account:1"), start_with("account:2")]
    assert locks.find_blocked(other_node, dialect, starts) == [True, False]


def test_a_pass_cannot_grant_meanwhile(dialect, other_node):
    selector = ClaimSelector(limit=1, held=frozenset(), room=UNLIMITED_QUOTA)
    with pytest.raises(OperationalError, match="lock timeout"):
        locks.grant(other_node, dialect, NODE, START, selector)

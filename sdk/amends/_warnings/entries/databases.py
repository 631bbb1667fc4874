"""Databases."""

from amends._warnings.kinds import Level, WarningKind

WAIT_IN_TRANSACTION = WarningKind(
    "wait-in-transaction",
    Level.NOTICE,
    "amends.client",
    "a caller waits for a saga inside a transaction on the database {subject!r}. The steps cannot see its"
    " writes, and a step that needs one of its locks is retried until the saga times out. Wait after the block, or use"
    " amends.django.start_saga. Under ATOMIC_REQUESTS add @transaction.non_atomic_requests",
    "A caller waits for a saga inside a PostgreSQL or MySQL transaction, which commits only after the wait."
    " Django's `ATOMIC_REQUESTS` puts every view in one. The log has the caller's stack.",
)
TEST_ONLY_TRANSACTION = WarningKind(
    "test-only-transaction",
    Level.NOTICE,
    "amends.django",
    "the only transaction on database {subject!r} is the TestCase's, so start_saga would raise OutboxUseError in"
    " production. Call it inside transaction.atomic()",
    "Django's `TestCase` wraps each test in a transaction, which hides a missing `atomic()`. This is a"
    " `RuntimeWarning`, and is logged instead where a filter turns warnings into errors.",
)
WRITE_OUTSIDE_BARRIER = WarningKind(
    "write-outside-barrier",
    Level.REFUSAL,
    "amends.barrier",
    "{subject} tried to write through another connection than the barrier's. That write could repeat in a retry, or"
    " remain after a rollback. Use the step's own connection, and give the work of another database its own step",
    "Only the writes in the barrier's transaction happen once, so a write through another connection of SQLAlchemy or"
    " Django raises `BarrierUseError` before it runs. Accept it at a step whose other writes may repeat and may"
    " outlast a rollback, as in an audit log. A session's own `get_bind()` must send UPDATE statements where it sends"
    " a flush. See [what amends can see](compatibility.md#writes-outside-the-barrier).",
)
OUTER_TRANSACTION = WarningKind(
    "outer-transaction",
    Level.REFUSAL,
    "amends.barrier",
    "the barrier's session of {subject} is inside an outer transaction, so a step would be reported as done before it"
    " is durable. Bind the session to an engine. Only a test may keep the outer transaction, with"
    ' join_transaction_mode="create_savepoint"',
    "The barrier's session is bound to a connection that is already in a transaction, so the call raises"
    " `BarrierUseError`. Test suites often do that, and roll the transaction back. Accept the code there with the"
    " service's name, as in `outer-transaction:shop.Loyalty`, and never in production.",
)
POOL_EXHAUSTED = WarningKind(
    "pool-exhausted",
    Level.NOTICE,
    "amends.barrier",
    "refused a call because the database's connection pool is exhausted, or the database is slow to connect. A"
    " request must close its session before it waits for a saga. Otherwise enlarge the pool, or set concurrency=",
    "A step got no database connection in time, so the coordinator retries its call. Requests that each hold a"
    " connection while they wait for a saga can leave none for its steps.",
)

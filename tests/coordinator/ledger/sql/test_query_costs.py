"""The ledger's frequent queries cost about the same when it holds ten times as many sagas.

The tests count work, because the text of a plan changes between versions of a database. SQLite's work is the steps of
its virtual machine. PostgreSQL's is the rows and index entries that it reads from the tables
that grow.
"""

import asyncio
from contextlib import contextmanager
from functools import partial
from itertools import count

import pytest
from msgspec.structs import replace
from sqlalchemy import insert, select, text, update

from amends_coordinator.core.model.ids import NodeId
from amends_coordinator.core.model.states import SagaState
from amends_coordinator.engine.schedules.rules import new_row
from amends_coordinator.ledger.claims import ClaimSelector
from amends_coordinator.ledger.factory import dialect_of, upgrade
from amends_coordinator.ledger.sql import encode, expiry, handover, membership, schedules, schema, signal_keys
from amends_coordinator.ledger.sql.ledger import SqlLedger
from amends_coordinator.ledger.sql.read import dead_letters, listing, open_calls, queues, reads
from amends_coordinator.ledger.sql.sqlite import direct
from amends_coordinator.ledger.sql.write import locks, tasks
from amends_coordinator.ports.ledger import UNLIMITED_QUOTA, ClaimQuota
from amends_coordinator.ports.ledger.cluster import Application
from amends_coordinator.ports.ledger.filters import SagaFilter
from amends_coordinator.ports.ledger.queues import QueueStates
from amends_coordinator.ports.ledger.schedules import Source, Timing
from amends_coordinator.ports.ledger.signal_keys import KeptSignal
from amends_coordinator.ports.ledger.waiting import from_column
from tests.support.docs.pages import CHECKOUT
from tests.support.ledger.databases import make_file, open_file, query
from tests.support.ledger.sagas import DEFINITION, NODE, after, full, new, plan_of, saga

pytestmark = pytest.mark.version_matrix

FEW = 20
MANY = 200
PAGE = 5
NOW = after(1_000_000)

KINDS = {
    **{state.value: {"state": state.value} for state in SagaState},
    "unchecked": {"state": "COMPENSATED", "due_time": None, "unproven": True},
    "kept": {"state": "COMMITTED", "due_time": None, "kept_for_ancestor": True},
    "unpurged": {"state": "COMMITTED", "due_time": None},
    "purged": {"state": "COMMITTED", "due_time": None, "purged": True},
    "rolled-back": {"state": "COMPENSATED", "due_time": None, "purged": True},
}
"""The sagas of a ledger, from the oldest to the newest. The kinds that are named after a state have work left."""

POSTGRESQL_READS = """
    SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
    WHERE coalesce((SELECT indrelid FROM pg_index WHERE indexrelid = oid), oid)
        IN ('saga'::regclass, 'amends_lock'::regclass, 'node'::regclass,
            'amends_signal_key'::regclass, 'amends_key_contender'::regclass, 'amends_kept_signal'::regclass,
            'amends_schedule'::regclass)
"""


@pytest.fixture(params=["sqlite", "postgresql"])
async def dialect(request, tmp_path):
    """A ledger with one saga, which `add_sagas` copies."""
    if request.param == "sqlite":
        url = f"sqlite:///{make_file(tmp_path)}"
    else:
        url = request.getfixturevalue("postgres_database")  # A pooled ledger has dead rows, which would count.
        upgrade(url)
    ledger = SqlLedger(dialect_of(url))
    await ledger.open(NODE, plans=plan_of)
    await ledger.put_definition(DEFINITION)
    await ledger.start(new(saga("original")))
    await ledger.close()
    return dialect_of(url)


@contextmanager
def connected(engine):
    try:
        with engine.connect() as connection:
            yield connection
    finally:
        engine.dispose()


def time_of(kind, number):
    """Each kind grows in both directions from its saga 0, so a page that starts there has ever more on either side."""
    middle = list(KINDS).index(kind) * 2 * MANY
    return after(middle + number if number % 2 else middle - number)


def add_sagas(dialect, kinds, numbers):
    with connected(dialect.writer_engine()) as connection:
        dialect.begin_write(connection)
        original = connection.execute(select(schema.saga).where(schema.saga.c.id == "original")).mappings().one()
        rows = []
        for kind in kinds:
            for number in numbers:
                times = dict.fromkeys(("created_time", "updated_time", "ended_time", "due_time"), time_of(kind, number))
                rows.append({**original, **times, "id": f"{kind}-{number}", "owner": NODE, **KINDS[kind]})
        connection.execute(insert(schema.saga), rows)
        if connection.dialect.name == "postgresql":
            connection.exec_driver_sql("ANALYZE saga")  # as autovacuum would
        dialect.commit(connection)


def sqlite_steps(connection, run_query):
    steps = count()

    def count_step():
        next(steps)

    driver = connection.connection.driver_connection
    driver.set_progress_handler(count_step, 1)
    run_query(connection)
    driver.set_progress_handler(None, 0)
    return next(steps)


def postgresql_reads(connection, run_query):
    for method in ("seqscan", "bitmapscan", "sort"):  # For tables as small as these, any plan would do.
        connection.exec_driver_sql(f"SET LOCAL enable_{method} = off")
    before = connection.exec_driver_sql(POSTGRESQL_READS).scalar_one()
    run_query(connection)
    return int(connection.exec_driver_sql(POSTGRESQL_READS).scalar_one() - before)


def cost(dialect, run_query, *, is_read):
    """Run a query as a reader or as the writer would, and roll it back."""
    engine = dialect.reader_engine(1) if is_read else dialect.writer_engine()
    begin = dialect.begin_read if is_read else dialect.begin_write
    measure = sqlite_steps if engine.name == "sqlite" else postgresql_reads
    with connected(engine) as connection:
        begin(connection)
        work = measure(connection, run_query)
        dialect.roll_back(connection)
    return work


def assert_constant_cost(dialect, run_query, *, growing=KINDS, is_read=False):
    add_sagas(dialect, KINDS, range(FEW))
    with_few = cost(dialect, run_query, is_read=is_read)
    add_sagas(dialect, growing, range(FEW, MANY))
    with_many = cost(dialect, run_query, is_read=is_read)
    assert 0 < with_many < 2 * with_few


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "room", [UNLIMITED_QUOTA, ClaimQuota(each=PAGE, left={from_column("bank"): 0})], ids=["unlimited", "full-queue"]
)
def test_claim(dialect, room):
    """L1: neither ended sagas nor a backlog slow a claim."""
    with connected(dialect.reader_engine(1)) as connection:
        if connection.dialect.name == "postgresql" and connection.dialect.server_version_info < (13,):
            pytest.skip("PostgreSQL 12 has no incremental sort, so a claim sorts all due sagas")
    claim = partial(tasks.claim, node_id=NODE, now=NOW, limit=PAGE, held=frozenset(), room=room)
    assert_constant_cost(dialect, claim)


def add_nodes(dialect, numbers, *, is_former=True):
    with connected(dialect.writer_engine()) as connection:
        dialect.begin_write(connection)
        original = connection.execute(select(schema.node).where(schema.node.c.node_id == NODE)).mappings().one()
        state = {"fenced": is_former, "released": is_former}
        connection.execute(insert(schema.node), [{**original, **state, "node_id": f"n-{number}"} for number in numbers])
        if connection.dialect.name == "postgresql":
            connection.exec_driver_sql("ANALYZE node")
        dialect.commit(connection)


def test_former_nodes_add_no_work_for_a_running_one(dialect):
    """Each start of a process leaves a row, so an old ledger has very many."""
    application = Application(name="shop", services=frozenset())

    def run_queries(connection):
        membership.view(connection, dialect)
        membership.take_over_stranded(connection, "n-0", application)
        handover.release_orphans(connection)
        handover.release_page(connection, handover.Release(["n-0"], crashed=False))
        tasks.of_later_formats(connection)
        tasks.claim(connection, node_id="n-0", now=NOW, limit=PAGE, held=frozenset(), room=UNLIMITED_QUOTA)
        dead_letters.nodes(connection, active_only=True, before=None, limit=None)

    add_nodes(dialect, [0], is_former=False)
    add_nodes(dialect, range(1, FEW))
    with_few = cost(dialect, run_queries, is_read=False)
    add_nodes(dialect, range(FEW, MANY))
    with_many = cost(dialect, run_queries, is_read=False)

    assert 0 < with_many < with_few + FEW


def add_waiters(dialect, numbers):
    """Put the running sagas with these numbers in the queue of one lock, behind the saga "original"."""
    rows = [{"saga_id": f"RUNNING-{number}", "lock_id": "account:1", "position": number + 1} for number in numbers]
    with connected(dialect.writer_engine()) as connection:
        dialect.begin_write(connection)
        connection.execute(insert(schema.saga_lock), rows)
        dialect.commit(connection)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("action", ["hand over", "start"])
def test_queue_of_a_lock(dialect, action):
    """Neither the length of a queue nor other due sagas slow its next grant, or a start that joins it."""

    def hand_over(connection):
        connection.execute(insert(schema.saga_lock), {"saga_id": "original", "lock_id": "account:1", "position": 0})
        connection.execute(insert(schema.lock_check), {"saga_id": "original", "is_waiting": False, "created_time": NOW})
        selector = ClaimSelector(limit=PAGE, held=frozenset(), room=UNLIMITED_QUOTA)
        locks.grant(connection, dialect, NODE, NOW, selector)
        assert list(selector.picked) == ["RUNNING-0"]

    def start(connection):
        assert locks.find_blocked(connection, dialect, [replace(new(saga("new")), lock_ids=("account:1",))]) == [True]

    costs = []
    for numbers in (range(FEW), range(FEW, MANY)):
        add_sagas(dialect, KINDS, numbers)
        add_waiters(dialect, numbers)
        costs.append(cost(dialect, hand_over if action == "hand over" else start, is_read=False))
    assert 0 < costs[1] < 2 * costs[0]


def test_draining_node_does_not_sort_its_backlog(dialect):
    """L2: the answers of its calls in flight wait behind each batch."""
    assert_constant_cost(dialect, partial(handover.release_due, node_id=NODE, now=NOW, limit=PAGE))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_first_page", [True, False])
def test_release_reads_one_page_of_active_sagas(dialect, monkeypatch, is_first_page):
    """L1: ended sagas do not slow a restart. The first page also looks for corrupt states."""
    monkeypatch.setattr(handover, "SLICE", PAGE)
    release = handover.Release([NODE], crashed=True)
    if not is_first_page:
        release = release._replace(last_ids={state: f"{state.value}-0" for state in SagaState})
    assert_constant_cost(dialect, partial(handover.release_page, release=release))


def test_purge(dialect):
    """L2: running, recent and purged sagas are not scanned, and neither are those that wait for a check."""
    assert_constant_cost(dialect, partial(tasks.purge, ended_before=NOW, limit=PAGE))


def test_search_for_expired_sagas(dialect):
    find = partial(expiry.find_expired, written_before=NOW, after=time_of("purged", 0), limit=PAGE)
    assert_constant_cost(dialect, find, is_read=True)


def test_documented_retention_query_reads_only_unpurged_sagas(dialect):
    page = (CHECKOUT / "docs" / "reference" / "ledger.md").read_text("utf-8")
    statement = page.partition("```sql\n")[2].partition("```")[0]
    others = [kind for kind in KINDS if kind != "unpurged"]
    assert_constant_cost(dialect, lambda connection: connection.execute(text(statement)).all(), growing=others)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("states", [frozenset(), frozenset({SagaState.COMMITTED})], ids=["all", "committed"])
def test_page_of_a_list(dialect, states):
    def read_page(connection):
        position = (time_of("purged", 0), "purged")
        reads.list_sagas(connection, reads.PlanCache(plan_of), SagaFilter(states=states), limit=PAGE, before=position)

    assert_constant_cost(dialect, read_page, is_read=True)


def lookups(dialect, run_query, *, progress_time):
    """Count a query's index scans on PostgreSQL, among sagas that are not due."""
    scans = "SELECT sum(pg_stat_get_xact_numscans(oid)) FROM pg_class WHERE relnamespace = current_schema::regnamespace"
    add_sagas(dialect, ["RUNNING"], range(MANY))
    with connected(dialect.writer_engine()) as connection:
        dialect.begin_write(connection)
        connection.execute(update(schema.saga).values(progress_time=progress_time, due_time=NOW + 1))
        connection.exec_driver_sql("ANALYZE saga")

        before = connection.exec_driver_sql(scans).scalar_one()
        run_query(connection)
        count = connection.exec_driver_sql(scans).scalar_one() - before
        dialect.roll_back(connection)
    return count


@pytest.mark.parametrize("dialect", ["postgresql"], indirect=True)
def test_search_for_failed_calls_stops_at_its_limit(dialect, monkeypatch):
    def find(connection):
        connection.exec_driver_sql("SET LOCAL enable_indexscan = off")  # A large ledger may be sorted instead.
        open_calls.failed(connection, QueueStates())

    monkeypatch.setattr(queues, "RETRY_SCAN_LIMIT", PAGE)

    assert 0 < lookups(dialect, find, progress_time=NOW) < MANY / 4


@pytest.mark.parametrize("dialect", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("progress_time", "most"), [(NOW + 1, MANY / 4), (after(0), MANY * 1.25)], ids=["sleep", "wait"]
)
def test_search_for_stalled_sagas_makes_one_lookup_for_a_wait_and_none_for_a_sleep(dialect, progress_time, most):
    wanted = SagaFilter(stalled_since=NOW, without_waits=True)
    find = partial(listing.find, wanted=wanted, limit=PAGE, before=None)

    assert 0 < lookups(dialect, find, progress_time=progress_time) < most


@pytest.mark.parametrize("dialect", ["postgresql"], indirect=True)
def test_gauges_make_no_lookup_for_a_sleeping_saga(dialect):
    measure = partial(reads.measure, now=after(-MANY), moving_queues=frozenset())

    assert 0 < lookups(dialect, measure, progress_time=NOW) < MANY / 4


@pytest.mark.parametrize("dialect", ["sqlite"], indirect=True)
def test_version_check_of_a_batch(dialect):
    expected = [("RUNNING-1", 1, NODE), ("missing", 1, NODE)]
    assert_constant_cost(dialect, partial(direct.VersionCheck(schema.saga).fetch, seen=expected))


@pytest.mark.parametrize("analysed_rows", [0, 1, 5, 50])
async def test_multi_row_updates_never_scan_after_an_early_analyze(tmp_path, analysed_rows):
    path = make_file(tmp_path)
    dialect = dialect_of(f"sqlite:///{path}")

    async def start_sagas(numbers):
        ledger = SqlLedger(dialect)
        await ledger.open(NodeId(f"writer-{numbers.stop}"), plans=plan_of)
        await asyncio.gather(*(ledger.start(new(full(f"order-{number}"))) for number in numbers))
        await ledger.close()

    def update_missing_rows(connection):
        for table, key in (("saga", ("id",)), ("intent", encode.INTENT_KEY)):
            for row_count in (2, direct.MAX_ROWS):
                connection.exec_driver_sql(direct._update_text(table, ("state",), key, row_count).replace("?", "'x'"))

    await (await open_file(path)).close()
    await start_sagas(range(analysed_rows))
    query(path, "ANALYZE")
    await start_sagas(range(analysed_rows, analysed_rows + FEW))
    with_few = cost(dialect, update_missing_rows, is_read=False)
    await start_sagas(range(analysed_rows + FEW, MANY))
    assert cost(dialect, update_missing_rows, is_read=False) == with_few


def test_other_keys_do_not_slow_a_send_or_a_claim(dialect):
    def send_and_claim(connection):
        kept = signal_keys.keep(connection, dialect, KeptSignal("new", "order", "new", b"content", NOW))
        signal_keys.claim(connection, dialect, ["new"], "original")
        assert signal_keys.holder(connection, "new") == "original"
        assert signal_keys.page(connection, 1, None, ["new", "other"], refusal="") == [kept]
        assert not signal_keys.has_contender(connection, "new")
        assert signal_keys.replace(connection, kept, None, None)

    costs = []
    for numbers in (range(FEW), range(FEW, MANY)):
        with connected(dialect.writer_engine()) as connection:
            dialect.begin_write(connection)
            for name in map(str, numbers):
                signal_keys.claim(connection, dialect, [name], "original")
                signal_keys.keep(connection, dialect, KeptSignal(name, "other", name, b"content", NOW))
            dialect.commit(connection)
        costs.append(cost(dialect, send_and_claim, is_read=False))

    assert costs[1] <= costs[0] + PAGE


def test_idle_node_and_a_page_read_no_other_keys_schedule(dialect):
    def add_rows(keys, source=Source.CLIENT):
        fields = {"source": source, "timing": Timing(expression="0 8 * * *", zone="UTC"), "due_time": NOW + 1}
        with connected(dialect.writer_engine()) as connection:
            dialect.begin_write(connection)
            schedules._put(connection, dialect, [replace(new_row("digest", key), **fields) for key in keys], None)
            if connection.dialect.name == "postgresql":
                connection.exec_driver_sql("ANALYZE amends_schedule")
            dialect.commit(connection)

    def run_queries(connection):
        class Store(schedules.SqlScheduleStore):
            async def _read(self, run_query, *arguments):
                return run_query(connection, *arguments)

        async def read(store):
            await store.first_schedule_time()
            await store.due_schedules(NOW, PAGE)
            await store.declared_schedules()
            await store.count_key_schedules(waiting_before=NOW)
            await store.wake_schedules(NOW)
            await store.key_schedules("digest", after="", limit=PAGE)

        asyncio.run(read(Store(dialect)))

    add_rows([None], Source.CODE)
    add_rows(map(str, range(FEW)))
    with_few = cost(dialect, run_queries, is_read=True)
    add_rows(map(str, range(FEW, MANY)))

    assert 0 < cost(dialect, run_queries, is_read=True) < 2 * with_few

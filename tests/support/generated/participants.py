"""The participants of generated sagas. They record every effect, and each request says how they must behave.

Like ordinary services, they trust the coordinator and the barrier. A compensation that gets the action's response, or
that the barrier lets in, refunds without checking that there was a debit. A wrong decision therefore leaves wrong data.
"""

import asyncio
import re
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from inspect import Parameter, Signature
from types import SimpleNamespace

import grpc
import httpx
from sqlalchemy import StaticPool, create_engine, event
from sqlalchemy.orm import Session, sessionmaker

from amends import Guarantee, Rejected, Service, TryLater, WiringFault, barrier, current_step
from amends.http import send
from tests.support.generated.evidence import Row, live_tickets
from tests.support.generated.scenario import EXACT_GUARDS, HANDLER_GUARDS, RERUN_SUFFIX, UNGUARDED

TENANT_HEADER = "x-tenant"
_REFUSING_API = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(402)))
_UNAVAILABLE_API = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(503)))
_ACCEPTING_API = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(202)))


@dataclass
class Script:
    """The fields of a `scenario.Step` that its participant needs, and how long it remembers a key."""

    behavior: str = ""
    attempts: str = "all"
    undo_behavior: str = ""
    undo_attempts: int = 1
    codes: str = ""
    conflicts: bool = False
    memory_s: float = 0
    polls: int = 1
    tenant: str = ""

    @property
    def is_resource(self):
        """Whether the participant forgets the work that it undoes, as an API with create and delete does."""
        return self.conflicts and self.codes == "already_done"

    def behavior_at(self, attempt, saga_id=""):
        is_first_child = not re.search(r"~[^~]*-\d+$", saga_id)
        applies = {
            "all": True,
            "first": attempt == 1,
            "first_four": attempt <= 4,
            "retries": attempt > 1,
            "first_child": is_first_child,
            "original": RERUN_SUFFIX not in saga_id,
        }
        return self.behavior if applies[self.attempts] else ""


@dataclass
class Work:
    script: Script
    reads: str = ""
    value: str = ""
    values: list[str] = field(default_factory=list)
    item: str = ""


@dataclass
class Receipt:
    ticket: str = ""
    declined: bool = False
    done: bool = True
    lines: list[str] = field(default_factory=list)


@dataclass
class Undo:
    script: Script
    ticket: str = ""
    action_key: str = ""
    cause: str = ""
    item: str = ""


@dataclass
class Refund:
    """Every field can be filled by name from the action's response or request."""

    script: Script
    ticket: str = ""


@dataclass
class Query:
    script: Script
    action_key: str = ""


@dataclass
class Page:
    """The request of a dead letter handler."""

    script: Script
    dead_letter_id: str
    saga_id: str
    step: str
    direction: str
    reason: str


@dataclass
class Timing:
    """The time for a sleep. The participant turns `delay` into `due`."""

    delay: timedelta
    due: datetime | None = None


class Database:
    """One participant's SQLite database, in memory if it has no path.

    Attributes:
        upgraded: Whether the "upgraded" service uses the barrier yet.
        second_instance: The (key, attempt) of each call that a rollout's second instance gets.
        is_shutting_down: Its worker has got a SIGTERM, which also ends the subprocesses of long steps.
        epoch_s: The Unix time at which `now` was 0.
    """

    def __init__(self, participant, now, path=None):
        self.participant = participant
        self.now = now
        self.upgraded = False
        self.second_instance = set()
        self.is_shutting_down = False
        self.epoch_s = 0

        if path is None:
            self.engine = create_engine("sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False})
        else:
            self.engine = create_engine(f"sqlite:///{path}", connect_args={"timeout": 30}, max_overflow=32)
            event.listen(self.engine, "connect", _survive_kills)
        self.sessions = sessionmaker(self.engine)

        with self.transaction() as connection:
            barrier.TABLES.create_all(connection)
            connection.exec_driver_sql(f"CREATE TABLE IF NOT EXISTS row ({', '.join(Row._fields)})")
            connection.exec_driver_sql("CREATE INDEX IF NOT EXISTS row_step ON row (saga_id, step)")

    def clear(self):
        self.upgraded = False
        self.second_instance = set()
        self.is_shutting_down = False
        with self.transaction() as connection:
            for table in ("row", *barrier.TABLES.tables):
                connection.exec_driver_sql(f"DELETE FROM {table}")

    def rows(self):
        with self.engine.connect() as connection:
            return [Row(*row) for row in connection.exec_driver_sql("SELECT * FROM row ORDER BY rowid")]

    def ids_below(self, saga_id):
        """Return the ids of the saga's descendants and handlers that made a call."""
        with self.engine.connect() as connection:
            select = "SELECT DISTINCT saga_id FROM row WHERE saga_id BETWEEN ? AND ?"
            return connection.exec_driver_sql(select, (f"{saga_id}~", f"{saga_id}~~")).scalars().all()

    def date_of(self, time_s):
        return datetime.fromtimestamp(self.epoch_s + time_s, UTC)

    @contextmanager
    def transaction(self):
        with self.engine.begin() as connection:
            connection.exec_driver_sql("BEGIN IMMEDIATE")
            yield connection

    @contextmanager
    def account(self, saga_id, step, connection=None):
        """Yield the rows of one step, in a transaction of their own unless a connection is given."""
        with self.transaction() if connection is None else nullcontext(connection) as used:
            yield Account(self, used, saga_id, step)


def _survive_kills(connection, _):
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA synchronous = NORMAL")


class Account:
    """The rows of one step of one saga."""

    def __init__(self, database, connection, saga_id, step):
        self._database = database
        self._connection = connection
        self._saga_id = saga_id
        self._step = step

    def rows(self, *kinds):
        select = "SELECT * FROM row WHERE saga_id = ? AND step = ? ORDER BY rowid"
        found = (Row(*row) for row in self._connection.exec_driver_sql(select, (self._saga_id, self._step)))
        return [row for row in found if row.kind in kinds]

    def live(self):
        return live_tickets(self.rows("do", "undo"))

    def add(self, kind, ticket="", detail=""):
        row = Row(self._database.participant, self._saga_id, self._step, kind, ticket, detail, self._database.now())
        self._connection.exec_driver_sql("INSERT INTO row VALUES (?, ?, ?, ?, ?, ?, ?)", tuple(row))

    def do(self, detail=""):
        """Make an effect and return its ticket."""
        ticket = f"{self._saga_id}/{self._step}#{len(self.rows('do')) + 1}"
        self.add("do", ticket, detail)
        return ticket


class Handlers:
    """The work behind one service."""

    def __init__(self, database, guard, receipt=Receipt):
        self._database = database
        self._guard = guard
        self._receipt = receipt
        self._seen = ContextVar("seen", default=None)

    def sessions(self):
        """A session factory that records the call first. `Service.transaction` runs no code before its barrier."""
        self._see()
        return self._database.sessions()

    def do(self, work, session=None):
        call = self._arrive(work.script, work.value if work.reads in ("id", "key", "key_uuid") else "", work.item)
        behavior = work.script.behavior_at(call.attempt, call.saga_id)
        with self._guarded(session) as (connection, _):
            with self._account(connection) as account:
                receipt = self._apply(account, work, behavior)

            if behavior == "fail":
                raise RuntimeError("the handler failed after its work")
            if work.script.codes == "removed" and call.attempt == 1:
                raise Rejected("a dependency failed after the work", code=grpc.StatusCode.NOT_FOUND)
            return self._reply(work.script, receipt)

    def undo(self, undo, *, has_response, session=None, needs_ticket=False):
        call = self._arrive(undo.script, undo.action_key, undo.item)
        script = undo.script
        behavior = script.undo_behavior if call.attempt <= script.undo_attempts else ""

        with self._guarded(session) as (connection, effect):
            if behavior == "reject" and call.attempt % 2 == 0:  # either counts as a refusal
                raise WiringFault("as scripted", code=grpc.StatusCode.PERMISSION_DENIED)
            refuse(behavior)
            if needs_ticket and not undo.ticket:
                return  # like `DELETE ... WHERE id = ''`

            admitted = connection is not None and call.action_target == "same"
            trusted = has_response or admitted or (effect is not None and effect.action is barrier.EffectState.DONE)
            with self._account(connection) as account:
                reverse = partial(self._reverse, account, undo, trusted=trusted)
                found = reverse() if connection is None else barrier.before_commit(lambda _: reverse())

            if behavior == "fail":
                raise RuntimeError("the compensation failed after its work")
            if not found and self._guard in ("key", *UNGUARDED):
                code = grpc.StatusCode.OUT_OF_RANGE if script.codes == "undo" else grpc.StatusCode.NOT_FOUND
                raise Rejected("nothing to undo", code=code)

    def release(self, undo):
        if not (undo.ticket or undo.action_key or self._guard in EXACT_GUARDS):  # a barrier has the stored response
            self._complain("the request identifies no work")
        self.undo(undo, has_response=bool(undo.ticket), needs_ticket=self._guard == "barrier" and not undo.action_key)

    def refund(self, request):
        self.release(Undo(request.script, request.ticket))

    def look_up(self, work):
        return self.find(Query(work.script))

    def find(self, query):
        self._arrive(query.script, query.action_key)
        if self._guard == "barrier":
            return barrier.lookup(self._database.sessions, self._receipt)

        with barrier.effect(self._database.sessions) if self._guard == "provider" else nullcontext():
            with self._account() as account:
                done = account.rows("do")
            if done:
                return self._reply(query.script, Receipt(done[0].ticket))
            if self._uses_barrier:  # only now, because the barrier knows nothing of work from before the upgrade
                return barrier.lookup(self._database.sessions, self._receipt)
            raise Rejected("no such action", code=grpc.StatusCode.NOT_FOUND)

    def read(self, work):
        call = self._arrive(work.script)
        script = work.script
        behavior = script.behavior_at(call.attempt, call.saga_id)
        with self._guarded() if self._guard == "barrier" else nullcontext():
            refuse(behavior)
            if behavior == "fail":
                raise RuntimeError("the query failed")
            ticket = f"{call.saga_id}/{call.step}#1"
            done = call.attempt >= script.polls
            return Receipt(ticket, declined=behavior == "decline", done=done, lines=work.values)

    def page(self, page):
        with self._account() as account:
            account.add("notice", page.dead_letter_id, f"{page.saga_id} {page.step} {page.direction} {page.reason}")
        self.do(Work(page.script))

    def schedule(self, timing):
        with self._account() as account:
            account.add("seen", detail=f"action {current_step().attempt}")
        return Timing(timing.delay, self._database.date_of(self._database.now()) + timing.delay)

    def _complain(self, problem):
        with self._account() as account:
            account.add("wrong", detail=problem)

    @property
    def _uses_barrier(self):
        is_second = (current_step().key, current_step().attempt) in self._database.second_instance
        uses = {"barrier": True, "upgraded": self._database.upgraded or is_second, "rolling": not is_second}
        return uses.get(self._guard, False)

    @contextmanager
    def _guarded(self, session=None):
        """Yield the barrier's connection and its `Effect`. Either or both are None."""
        if self._uses_barrier:
            with barrier.transaction(self._database.sessions) if session is None else nullcontext(session) as opened:
                yield opened.connection(), None
        else:
            with barrier.effect(self._database.sessions) if self._guard == "provider" else nullcontext() as effect:
                yield None, effect

    def _account(self, connection=None):
        return self._database.account(current_step().saga_id, current_step().step, connection)

    def _see(self):
        if self._seen.get() is not (call := current_step()):
            self._seen.set(call)
            with self._account() as account:
                account.add("seen", detail=f"{call.direction} {call.attempt}")

    def _arrive(self, script, reference="", item=""):
        """Record the request, and whether its references and headers match the call."""
        call = current_step()
        own = (call.action_key, call.action_key_uuid) if call.action_key else (call.saga_id, call.key, call.key_uuid)
        self._see()
        if reference not in ("", *own) or item not in ("", call.step):
            self._complain(f"the request has {reference!r} and {item!r}")
        if (call.header(TENANT_HEADER) or "") != script.tenant:
            self._complain(f"the tenant is {call.header(TENANT_HEADER)!r}")
        return call

    def _apply(self, account, work, behavior):
        script = work.script
        done = [] if self._guard in ("barrier", *UNGUARDED) else account.rows("do")
        if script.memory_s and self._guard == "key":
            done = [row for row in done if self._database.now() < row.time_s + script.memory_s]
        if script.is_resource and not account.live():
            done = []

        if done and script.conflicts:
            raise Rejected("this key was used", code=grpc.StatusCode.ALREADY_EXISTS)
        if done:
            return Receipt(done[0].ticket)

        if self._guard == "provider" and account.rows("void"):
            raise Rejected("this key was voided", sealed=True)
        refuse(behavior, sealed=self._guard == "provider" and script.attempts == "all")
        if behavior == "decline":
            return Receipt(declined=True)
        return Receipt(account.do(",".join(filter(None, (work.value, *work.values)))))

    def _reverse(self, account, undo, *, trusted):
        """Return whether there was something to undo."""
        if self._guard not in ("barrier", *UNGUARDED) and account.rows("undo"):
            return not undo.script.is_resource
        if self._guard == "provider":
            account.add("void")
        live = account.live()
        if trusted or live:
            account.add("undo", undo.ticket or next(iter(live), ""), undo.cause)
        return bool(trusted or live)

    @staticmethod
    def _reply(script, receipt):
        if script.behavior == "abort":
            current_step().abort_saga("the participant asks for a rollback")
        return receipt


def refuse(behavior, *, sealed=False):
    if behavior == "reject":
        raise Rejected("as scripted", reason="SCRIPTED", sealed=sealed, metadata={"step": current_step().step})
    if behavior == "try_later":
        polling = current_step().step.startswith(("b", "d"))  # It must change no outcome, so the oracle ignores it.
        raise TryLater("as scripted", retry_after=timedelta(milliseconds=300), polling=polling)


async def send_refused_request(**options):
    """The caller has recorded its call in a database, so this is a rejection only with `ignore_database_writes`."""
    await send(_REFUSING_API, "POST", "http://127.0.0.1", rejected={402: "SCRIPTED"}, **options)


async def _refuse_through_http(refusal):
    if isinstance(refusal, TryLater):
        await send(_UNAVAILABLE_API, "POST", "http://127.0.0.1", try_later={503})
    elif refusal.reason == "SCRIPTED":
        await send_refused_request()


SERVICE_OPTIONS = {
    "barrier": {"guarantee": Guarantee.BARRIER},
    "rolling": {"guarantee": Guarantee.BARRIER},
    "upgraded": {"guarantee": Guarantee.KEY, "idempotency_window": timedelta(days=1), "aliases": ["generated.Former"]},
    "key": {"guarantee": Guarantee.KEY, "timeout": timedelta(seconds=4), "total_concurrency": 4, "rate": 1_000},
}
"""The sagas' steps state the guarantee of the other services, and may state a stronger one."""

LOW_LIMITS = {"concurrency": 1, "rate": 4}
LOW_TOTAL_LIMITS = {"total_concurrency": 1, "rate": 4}
LIMITED_CALL_S = 0.3


def _declarations(database, guard, handlers, *, declares):
    if guard in ("key", "none"):
        return {"barrier": False, "ignore_database_writes": declares}
    if database is None:
        return {"barrier": sessionmaker()}
    return {"barrier": handlers.sessions if declares and guard == "barrier" else database.sessions}


def service_of(database, guard, *, declares=False, has_limits=False):
    """Return one service, and its steps by name. The barrier's handlers are sync, and the others are async.

    Without a database, the service can only be used in definitions, and `declares` must be false.
    """
    handlers = Handlers(database, guard)
    options = SERVICE_OPTIONS.get(guard, {}) | _declarations(database, guard, handlers, declares=declares)
    low_limits = LOW_TOTAL_LIMITS if guard in ("provider", "none") else LOW_LIMITS
    service = Service(f"generated.{guard.title()}", **options | (low_limits if has_limits else {}))
    # The definitions come from a service with plain steps, so this also tests a step that was converted.
    is_transaction = declares and guard == "barrier"
    declare = partial(service.step, guarantee=Guarantee.KEY) if guard == "provider" else service.step
    # An effect cannot state a guarantee for its compensation, so that method must take back what `barrier=False` says.
    declare_release = partial(declare, guarantee=Guarantee.NONE) if guard == "none" else declare
    declare_findable, session = (service.transaction, [Session]) if is_transaction else (declare, [])
    findable = (
        {"concurrency": 64, "total_concurrency": 32, "rate": 10_000, "aliases": ["do_found"]}
        if guard == "barrier"
        else {}
    )

    def function(name, body, *parameters, returns):
        async def run_async(*arguments):
            try:
                response = body(*arguments)
            except (Rejected, TryLater) as refusal:
                if declares and body == handlers.do:
                    await _refuse_through_http(refusal)
                raise
            if declares:
                await send(_ACCEPTING_API, "POST", "http://127.0.0.1", succeeded={202}, read_only=True)
            return response

        def run_sync(*arguments):
            return body(*arguments)

        run = (_slowed(run_async) if has_limits else run_async) if guard in ("key", "none") else run_sync
        return _annotated(run, name, parameters, returns)

    def compensate(work, receipt, session=None):
        undo = Undo(work.script, receipt.ticket if receipt else "")
        handlers.undo(undo, has_response=receipt is not None, session=session)

    steps = SimpleNamespace(
        service=service,
        do=declare(function("do", handlers.do, Work, returns=Receipt)),
        do_findable=declare_findable(function("do_findable", handlers.do, Work, *session, returns=Receipt), **findable),
        release=declare_release(function("release", handlers.release, Undo, returns=None), aliases=["free"]),
        refund=declare(function("refund", handlers.refund, Refund, returns=None)),
        find=declare(function("find", handlers.find, Query, returns=Receipt)),
        read=declare(function("read", handlers.read, Work, returns=Receipt), concurrency=2, rate=500),
    )

    if guard in HANDLER_GUARDS:  # only these, because every method takes time to register
        steps.page = declare(function("page", handlers.page, Page, returns=None))
        steps.schedule = declare(function("schedule", handlers.schedule, Timing, returns=Timing))

    steps.do.compensate(function("compensate", compensate, Work, Receipt | None, returns=None))
    steps.do_findable.compensate(function("compensate", compensate, Work, Receipt | None, *session, returns=None))
    if not is_transaction:
        steps.do_findable.lookup(function("look_up", handlers.look_up, Work, returns=Receipt | None))
    return steps


def _slowed(run):
    """A call must take time to fill a limit on concurrency."""

    async def run_later(*arguments):
        await asyncio.sleep(LIMITED_CALL_S)
        return await run(*arguments)

    return run_later


def _annotated(function, name, parameters, returns):
    """Give a function the name and the signature from which `Service` derives a method."""
    names = [f"argument_{number}" for number in range(len(parameters))]
    function.__name__ = name
    function.__annotations__ = {**dict(zip(names, parameters, strict=True)), "return": returns}
    function.__signature__ = Signature([Parameter(each, Parameter.POSITIONAL_ONLY) for each in names])
    return function

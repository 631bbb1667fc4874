"""The saga functions that interpret programs, their steps, and the declared sagas that call them."""

import asyncio
import re
from copy import copy
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import cache

from sqlalchemy.orm import Session

from amends import (
    CompensationFailurePolicy,
    Guarantee,
    Rejected,
    Retry,
    RunningSaga,
    Saga,
    Service,
    SyncRunningSaga,
    current_step,
)
from amends.errors import StepRejected
from tests.support.generated.functions.syntax import FAILING, FAILING_ATTEMPTS, SHORT_TIMEOUT_S, mix
from tests.support.generated.shrink import decode, encode

SIGNAL = "event"
CANCEL = "cancel"
OVERTAKEN = "_overtaken"
"""Ends the name of the read-only step that reports that a slow step has ended before its reminder."""
REMINDER = timedelta(seconds=1)
LONG = timedelta(days=1)
CALL_TIMEOUT = timedelta(seconds=10)
PATIENT = Retry(total_timeout=timedelta(hours=1), maximum_delay=timedelta(seconds=3))
IMPATIENT = Retry(maximum_attempts=FAILING_ATTEMPTS)
LAUNCHES = replace(PATIENT, maximum_attempts=3)


@dataclass
class Job:
    """A saga's input. `account` is the value of its lock, if it takes one."""

    program: str
    value: int
    account: str


@dataclass
class Task:
    """A step's request. `name` identifies the effect, and stays the same if the step is renamed."""

    name: str
    value: int = 0
    is_rejected: bool = False
    flaw: str = ""
    order: str = ""


@dataclass
class Result:
    value: int


class Application:
    """The services of the generated functions.

    Attributes:
        steps: The services whose handlers write to the database.
        worker: The service that has the saga functions.
    """

    def __init__(self, database):
        self.database = database
        self.steps = [self._guarded_service(), self._keyed_service()]
        self.worker = Service("functions.Worker")
        self._declared = cache(self._declare)

        signals = {SIGNAL: Result, CANCEL: Result}
        self._functions = {
            "plain": self._function("plain", participant="worker"),
            "locked": self._function(
                "locked", lock_timeout=LONG, compensation_failure_policy=CompensationFailurePolicy.HALT
            ),
            "signalled": self._function("signalled", signals=signals),
            "short": self._function("short", timedelta(seconds=SHORT_TIMEOUT_S), signals=signals),
        }
        locked = self._functions["locked"]
        locked.lock("function-account", locked.input.account)

        @self.worker.saga(timeout=LONG, retry=LAUNCHES, signals=signals, name="blocking", concurrency=1)
        def run_blocking(saga: SyncRunningSaga, job: Job) -> Result:
            try:
                Interpreter(self, _Awaitable(saga), job).run().send(None)
            except StopIteration as end:
                return end.value
            raise AssertionError("a blocking program has used the event loop")

        self._functions["blocking"] = run_blocking

    def saga_of(self, program):
        if program.parent:
            return self._declared(program.definition, program.parent)
        return self._functions[program.definition]

    def _function(self, name, timeout=LONG, **options):
        async def function(saga: RunningSaga, job: Job) -> Result:
            return await Interpreter(self, saga, job).run()

        function.__name__ = name
        return self.worker.saga(timeout=timeout, retry=LAUNCHES, **options)(function)

    def _declare(self, definition, parent):
        saga = Saga(f"{parent}-{definition}", input=Job, output=Result)
        first = saga.step("first", self.reserve(Task("first", saga.input.value)), retry=PATIENT)
        call = self._functions[definition](Job(saga.input.program, first.response.value, saga.input.account))
        if parent == "pivot":
            inner = saga.pivot("inner", call)
        else:
            inner = saga.step("inner", call, compensation=self.undo_child)

        add_last = saga.retriable if parent == "pivot" else saga.pivot
        last = add_last("last", self.settle(Task("last", inner.response.value, parent == "declined")), retry=PATIENT)
        saga.output(Result)(value=last.response.value)
        return saga

    def _guarded_service(self):
        service = Service("functions.Guarded", barrier=self.database.sessions, timeout=CALL_TIMEOUT)

        def write(kind, task, session, flaw):
            is_second_child = re.search(r"~\w+-\d", current_step().saga_id)  # An operator's retry must help.
            if task.flaw == flaw and current_step().attempt <= FAILING_ATTEMPTS and not is_second_child:
                raise RuntimeError("as scripted")
            result = _answer(task)
            with self.database.account(current_step().saga_id, task.name, session.connection()) as account:
                account.add(kind, detail=task.value)
            return result

        @service.transaction
        def reserve(task: Task, session: Session) -> Result:
            return write("do", task, session, "broken")

        @reserve.compensate
        def release(task: Task, _response: Result | None, session: Session) -> None:
            write("undo", task, session, "stuck")

        @service.transaction
        def settle(task: Task, session: Session) -> Result:
            return write("do", task, session, "broken")

        self.reserve = reserve
        self.settle = settle
        return service

    def _keyed_service(self):
        service = Service(
            "functions.Keyed", guarantee=Guarantee.KEY, barrier=False, ignore_database_writes=True, timeout=CALL_TIMEOUT
        )

        @service.step
        async def read(task: Task) -> Result:
            return _answer(task)

        @service.step
        async def undo_child(_task: Task) -> None:
            with self.database.account(current_step().saga_id, current_step().step) as account:
                if current_step().key not in [row.ticket for row in account.rows("undo")]:
                    account.add("undo", current_step().key)

        @service.step
        async def charge(task: Task) -> Result:
            """It has no lookup, so lost replies leave its outcome unknown."""
            result = _answer(task)
            with self.database.account(current_step().saga_id, task.name) as account:
                if current_step().key not in [row.ticket for row in account.rows("do")]:
                    account.add("do", current_step().key, task.value)
            return result

        self.charge = charge
        self.read = read
        self.undo_child = undo_child(Task("child"))  # One request for all, so that a node validates few new steps.
        return service


def _answer(task):
    if task.is_rejected:
        raise Rejected("as scripted", reason="SCRIPTED", sealed=True)
    return Result(mix(task.name, task.value))


class _Awaitable:
    """Lets the interpreter await the methods of a `SyncRunningSaga`, which block instead of yielding."""

    def __init__(self, saga):
        self._saga = saga
        self.saga_id = saga.saga_id

    def __getattr__(self, name):
        async def method(*arguments, **options):
            return getattr(self._saga, name)(*arguments, **options)

        return method


class Interpreter:
    """One run of a program. Each parallel branch has a copy, with a value of its own."""

    def __init__(self, application, saga, job):
        self._application = application
        self._saga = saga
        self._job = job
        self._value = job.value
        self._order = ""

    async def run(self):
        await self._block(decode(self._job.program).body, "")
        return Result(self._value)

    async def _block(self, body, suffix):
        """`suffix` has the counters of the enclosing loops."""
        for statement in body:
            await getattr(self, f"_run_{type(statement).__name__.lower()}")(statement, suffix)

    async def _run_block(self, block, suffix):
        await self._block(block.body, suffix)

    async def _run_call(self, call, suffix):
        name = call.name(suffix)
        if call.rival == "reminder":
            await self._call_with_reminder(call, name)
        else:
            await self._race(self._call(call, name), name, call.rival)

    async def _call_with_reminder(self, call, name):
        reminder = asyncio.create_task(self._saga.sleep(f"{name}_reminder", REMINDER))
        try:
            await self._call(call, name)
        finally:
            is_overtaken = reminder.cancel()
        if is_overtaken and call.flaw == "slow":
            await self._read(Task(name + OVERTAKEN))

    async def _call(self, call, name):
        task = Task(name, self._value, call.is_rejected, call.flaw, self._order)
        if call.edit and self._has_row(name, "do") and not self._has_row("", "fix"):
            match call.edit:
                case "remove":
                    return
                case "rename":
                    name = f"new_{name}"
                case "change":
                    task.value += 1
                case "insert":
                    await self._saga.call(f"new_{name}", self._application.reserve(Task(f"new_{name}")))

        retry = IMPATIENT if call.flaw in FAILING else PATIENT
        if call.form == "call":
            options = {"compensation_retry": IMPATIENT} if call.flaw == "stuck" else {}
            result = await self._saga.call(name, self._application.reserve(task), retry=retry, **options)
        elif call.form == "read":
            result = await self._read(task)
        else:
            step = self._application.charge if call.flaw == "lost" else self._application.settle
            result = await getattr(self._saga, call.form)(name, step(task), retry=retry)
        if call.form != "on_compensated":
            self._value = result.value

    def _read(self, task):
        return self._saga.call(task.name, self._application.read(task), read_only=True, retry=PATIENT)

    def _has_row(self, step, kind):
        """The rows stand for the deployed version of the code, so that each saga meets its own deployment."""
        with self._application.database.account(self._saga.saga_id, step) as account:
            return bool(account.rows(kind))

    async def _run_child(self, child, suffix):
        name = child.label + suffix
        saga = self._application.saga_of(child.program)
        job = Job(encode(child.program), self._value, self._job.account)
        if child.form == "detached":
            await self._saga.retriable(name, saga.detached(job))
            return

        options = {"compensation": self._application.undo_child} if child.form == "call" else {}
        step = getattr(self._saga, child.form)(name, saga(job), **options)
        result = await self._race(step, name, "sleep" * child.races)
        self._value = result.value

    async def _run_sleep(self, sleep, suffix):
        name = sleep.label + suffix
        await self._race(self._saga.sleep(name, timedelta(seconds=sleep.seconds)), name, sleep.rival)

    async def _run_receive(self, receive, suffix):
        name = receive.name(suffix)
        await self._read(Task(f"{name}_ask_{receive.count}"))
        if receive.delay_s:
            await self._saga.sleep(name, timedelta(seconds=receive.delay_s))
        for number in range(receive.count):
            signal = await self._race(self._saga.wait_for(SIGNAL, Result), f"{name}_{number}", "sleep" * receive.races)
            self._value = mix(self._value, signal.value)

    async def _race(self, step, name, rival):
        if not rival:
            return await step
        wait = self._saga.sleep(f"{name}_rival", LONG / 2) if rival == "sleep" else self._saga.wait_for(SIGNAL, Result)
        loser = asyncio.create_task(wait)
        winner = asyncio.create_task(step)
        await asyncio.wait((loser, winner), return_when=asyncio.FIRST_COMPLETED)
        assert loser.cancel(), f"{name} has lost its race"
        return winner.result()

    async def _run_expire(self, expire, _suffix):
        end = {"timeout": timedelta(seconds=expire.seconds)}
        if self._value % 2:  # A replay reads a later time, which must not move a wait that has begun.
            database = self._application.database
            end = {"deadline": database.date_of(database.now() + expire.seconds)}
        signal = await self._saga.wait_for(SIGNAL, Result, **end, on_timeout=expire.on_timeout)
        assert signal is None

    async def _run_loop(self, loop, suffix):
        for number in range(loop.count):
            await self._block(loop.body, f"{suffix}_{number}")
            if self._value % 4 == 0:
                break

    async def _run_if(self, branch, suffix):
        await self._block(branch.odd if self._value % 2 else branch.even, suffix)

    async def _run_try(self, attempt, suffix):
        try:
            await self._block(attempt.body, suffix)
        except StepRejected:
            self._value = mix(self._value, "caught")
            await self._block(attempt.handler, suffix)
        finally:
            await self._block(attempt.cleanup, suffix)

    async def _run_gather(self, gather, suffix):
        forks = [copy(self) for _ in gather.branches]

        async def branch(number):
            await forks[number]._block(gather.branches[number].body, suffix)
            self._order += str(number) * gather.reports_order

        branches = [branch(number) for number in range(len(forks))]
        if gather.style == "group":
            async with asyncio.TaskGroup() as group:
                for work in branches:
                    group.create_task(work)
        else:
            for error in await asyncio.gather(*branches, return_exceptions=gather.style == "collect"):
                if not isinstance(error, StepRejected | None):
                    raise error
        self._value = mix(*(fork._value for fork in forks))

    async def _run_cancellable(self, cancellable, suffix):
        listener = asyncio.create_task(self._saga.wait_for(CANCEL, Result))
        work = asyncio.create_task(self._block(cancellable.body, suffix))
        await asyncio.wait((listener, work), return_when=asyncio.FIRST_COMPLETED)
        if work.cancel():
            raise Rejected("the client has cancelled", reason="ORDER_CANCELLED")
        listener.cancel()
        work.result()

    async def _run_reject(self, _reject, _suffix):
        raise Rejected("as scripted", reason="GIVEN_UP")

    async def _run_bug(self, _bug, _suffix):
        if not self._has_row("", "fix"):
            raise ZeroDivisionError

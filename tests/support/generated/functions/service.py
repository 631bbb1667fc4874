"""The saga functions that interpret programs, their steps, and the declared sagas that call them."""

import asyncio
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import cache

from sqlalchemy.orm import Session

from amends import (
    CompensationFailurePolicy,
    Guarantee,
    OnUnknown,
    Rejected,
    Retry,
    RunningSaga,
    Saga,
    Service,
    Signal,
    SyncRunningSaga,
    TryLater,
    current_step,
)
from amends.errors import StepFailed
from tests.support.generated.evidence import BY_HAND
from tests.support.generated.functions.syntax import (
    FAILING,
    FAILING_ATTEMPTS,
    MAILS,
    NOTICE,
    NOTIFYING,
    READS,
    RETURNED,
    SHORT_TIMEOUT_S,
    TRIES,
    UNDOABLE_TRIES,
    Call,
    Child,
    answer_to,
    has_typed_status,
    is_spared,
    mix,
)
from tests.support.generated.shrink import decode, encode

SIGNAL = "event"
CANCEL = "cancel"
QUESTION = Signal("question", int, reply=int)
UNSENT = Signal("unsent")
OVERTAKEN = "_overtaken"
"""Ends the name of the read-only step that reports that a slow step has ended before its reminder."""
REMINDER = timedelta(seconds=1)
LONG = timedelta(days=1)
CALL_TIMEOUT = timedelta(seconds=10)
PATIENT = Retry(total_timeout=timedelta(hours=1), maximum_delay=timedelta(seconds=3))
IMPATIENT = Retry(maximum_attempts=FAILING_ATTEMPTS)
BRIEF = Retry(total_timeout=timedelta(seconds=2))
RETRIES = dict.fromkeys(FAILING, IMPATIENT) | {"down": BRIEF}
LAUNCHES = replace(PATIENT, maximum_attempts=3)


class ScriptedError(Exception):
    """The application's own exception for a refusal."""


DECLARED = {"rejects": {ScriptedError: "SCRIPTED"}, "sealed": True, "timeout": CALL_TIMEOUT, "retry": PATIENT}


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
    uuid: str = ""
    now_s: float = 0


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

        signals = [Signal(SIGNAL, Result), Signal(CANCEL, Result), QUESTION, UNSENT]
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
        for function in (self._functions[name] for name in NOTIFYING):
            function.on_compensated(NOTICE, self.settle(Task(NOTICE, function.input.value)), retry=PATIENT)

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
        service = Service("functions.Guarded", barrier=self.database.sessions)

        def write(kind, task, session):
            _fail_as_scripted(task, kind)
            result = _answer(task)
            with self.database.account(current_step().saga_id, task.name, session.connection()) as account:
                account.add(kind, detail=task.value)
            return result

        @service.transaction(**DECLARED, name="reserve")
        def reserve(session: Session, task: Task) -> Result:
            return write("do", task, session)

        @reserve.compensate
        def release(session: Session, task: Task) -> None:
            write("undo", task, session)

        @service.transaction(**DECLARED, compensation=False)
        def settle(task: Task, session: Session) -> Result:
            return write("do", task, session)

        self.reserve = reserve
        self.settle = settle
        return service

    def _keyed_service(self):
        service = Service("functions.Keyed", api=Guarantee.KEY, timeout=CALL_TIMEOUT)

        @service.step(**DECLARED, read_only=True)
        async def read(task: Task) -> Result:
            _fail_as_scripted(task, "do")
            if task.uuid:
                with self.database.account(current_step().saga_id, task.name) as account:
                    account.add("stamp", task.uuid, task.now_s)
            return _answer(task)

        @service.step(name="undo_child")
        async def undo_child(_task: Task) -> None:
            with self.database.account(current_step().saga_id, current_step().step) as account:
                if current_step().key not in [row.ticket for row in account.rows("undo")]:
                    account.add("undo", current_step().key)

        @service.step(**DECLARED, compensation=False)
        async def charge(task: Task) -> Result:
            """It has no lookup, so lost replies leave its outcome unknown."""
            result = _answer(task)
            with self.database.account(current_step().saga_id, task.name) as account:
                if current_step().key not in [row.ticket for row in account.rows("do")]:
                    account.add("do", current_step().key, task.value)
            return result

        @service.step
        async def take() -> bool:
            return False

        self.take = take
        self.charge = charge
        self.read = read
        self.undo_child = undo_child(Task("child"))  # One request for all, so that a node validates few new steps.
        self.authorize = self._undoable_keyed_step(service)
        return service

    def _undoable_keyed_step(self, service):
        @service.step(**DECLARED)
        async def authorize(task: Task) -> Result:
            _fail_as_scripted(task, "do")
            result = _answer(task)
            with self.database.account(current_step().saga_id, task.name) as account:
                is_repeat = current_step().key in [row.ticket for row in account.rows("do")]
                if not (is_repeat or account.rows("void")):
                    account.add("do", current_step().key, task.value)
            return result

        @authorize.compensate
        async def void(task: Task, _response: Result | None) -> None:
            """Its row "void" stops a late action, which `OnUnknown.COMPENSATE` leaves to the participant."""
            _fail_as_scripted(task, "undo")
            with self.database.account(current_step().saga_id, task.name) as account:
                account.add("void")
                is_repeat = {current_step().key, BY_HAND} & {row.ticket for row in account.rows("undo")}
                if account.rows("do") and not is_repeat:
                    account.add("undo", current_step().key)

        return authorize


def _fail_as_scripted(task, kind):
    if is_spared(current_step().saga_id, current_step().attempt):
        return
    if (kind, task.flaw) in (("do", "broken"), ("undo", "stuck")):
        raise RuntimeError("as scripted")
    if (kind, task.flaw) == ("do", "busy"):
        raise TryLater("as scripted", polling=task.value % 2 == 0)


def _answer(task):
    if task.is_rejected:
        raise ScriptedError("as scripted")
    return Result(mix(task.name, task.value))


def _options_of(call, name):
    if call.form in (*READS, *MAILS, "call", "pivot", "retriable") and not call.flaw and mix(name) % 2:
        return {}  # The step declares the same options.

    options = {"retry": RETRIES.get(call.flaw, PATIENT)}
    if call.form in READS:
        options["read_only"] = True
    elif call.form in MAILS:
        options["compensation"] = False
    elif call.form == "try_guessed":
        options["on_unknown"] = OnUnknown.COMPENSATE

    if call.flaw == "stuck" and call.form in ("call", *UNDOABLE_TRIES):
        options["compensation_retry"] = IMPATIENT
    return options


class _AwaitableSavepoint:
    def __init__(self, savepoint):
        self._savepoint = savepoint

    async def __aenter__(self):
        self._savepoint.__enter__()

    async def __aexit__(self, *error):
        self._savepoint.__exit__(*error)

    async def compensate(self):
        self._savepoint.compensate()


class _Awaitable:
    """Lets the interpreter await the methods of a `SyncRunningSaga`, which block instead of yielding."""

    def __init__(self, saga):
        self._saga = saga
        self.saga_id = saga.saga_id
        self.now = saga.now
        self.uuid = saga.uuid
        self.patched = saga.patched
        self.set_status = saga.set_status
        self.set_label = saga.set_label

    def savepoint(self):
        return _AwaitableSavepoint(self._saga.savepoint())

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
        self._is_in_savepoint = False
        self._permanent = {}  # The form of each step that a rollback would leave. The copies share it.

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

    async def _call(self, call, name, effect=""):
        task = Task(effect or name, self._value, call.is_rejected, call.flaw, self._order)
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

        if call.form == "stamp":
            self._saga.set_status(Result(self._value) if has_typed_status(name) else name)
            self._saga.set_label("stamp", "Result" if has_typed_status(name) else name)
            if not self._saga.patched(name):  # Every run has this line, so each must get True.
                task.value += 1
            task.uuid = str(self._saga.uuid())
            task.now_s = self._saga.now().timestamp() - self._application.database.epoch_s

        result = await self._method_for(call)(name, self._step_for(call)(task), **_options_of(call, name))
        self._note_success(call, name)
        if call.form != "on_compensated":
            self._value = result.value

    def _note_success(self, step, name):
        """Past the point of no return, a `call` keeps no compensation."""
        if step.form in ("pivot", "retriable", "try_final", "detached") or (step.form == "call" and self._permanent):
            self._permanent[name] = step.form

    def _method_for(self, step):
        if step.form in ("pivot", "retriable", "on_compensated"):
            return getattr(self._saga, step.form)
        return self._saga.try_call if step.form in TRIES and not self._is_in_savepoint else self._saga.call

    def _step_for(self, call):
        if call.form in READS:
            return self._application.read
        if call.form in ("call", "try"):
            return self._application.reserve
        if call.form in UNDOABLE_TRIES:
            return self._application.authorize
        return self._application.charge if call.flaw == "lost" else self._application.settle

    def _read(self, task):
        return self._saga.call(task.name, self._application.read(task), read_only=True, retry=PATIENT)

    def _has_row(self, step, kind):
        """The rows stand for the deployed version of the code, so that each saga meets its own deployment."""
        with self._application.database.account(self._saga.saga_id, step) as account:
            return bool(account.rows(kind))

    def _note(self, step, kind, detail=""):
        """Write down what the function knows, so that the oracle can compare it with the effects at that moment."""
        with self._application.database.account(self._saga.saga_id, step) as account:
            if detail not in [row.detail for row in account.rows(kind)]:
                account.add(kind, detail=detail)

    def _catch(self, failure):
        self._note(failure.step, "told", type(failure).__name__)

    async def _run_series(self, series, suffix):
        steps = series.by_name(suffix)
        if series.overlaps:
            branches = [copy(self)._repeat(step, effect, series, suffix) for effect, step in steps.items()]
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(branch) for branch in branches]
                group.create_task(self._end_series(series, suffix, tasks if series.cancels else ()))
            return

        for effect, step in steps.items():
            await self._repeat(step, effect, series, suffix)
        await self._end_series(series, suffix)

    async def _repeat(self, step, effect, series, suffix):
        try:
            if isinstance(step, Child):
                await self._run_child(step, suffix)
            else:
                await self._call(step, series.steps[0].name(suffix), effect)
        except StepFailed as failure:
            self._catch(failure)

    async def _end_series(self, series, suffix, losers=()):
        await self._block(series.body, suffix)
        for task in losers:
            task.cancel()

        names = list(series.by_name(suffix))
        for _ in range(series.compensations if names else 0):
            for name in names:
                self._note(name, "unwanted")
            await self._saga.compensate(names[0], every=True)
            for name in names:
                self._note(name, "told", "compensated")

    async def _run_savepoint(self, savepoint, suffix):
        part = self._saga.savepoint()
        work = copy(self)._attempt(part, savepoint, suffix)
        if savepoint.cancel_after_s is None:
            self._value = await work
        else:
            async with asyncio.TaskGroup() as group:
                task = group.create_task(work)
                await self._saga.sleep("patience", timedelta(seconds=savepoint.cancel_after_s))
                if task.cancel():
                    self._note("", "savepoint", "cancelled")

        await self._block(savepoint.later, suffix)
        for _ in range(savepoint.compensations):
            await part.compensate()
            self._note("", "savepoint", "compensated")

    async def _attempt(self, part, savepoint, suffix):
        """Return the value after a savepoint. That of a failed one does not depend on how far it got."""
        self._is_in_savepoint = True
        value = mix(self._value, "undone")

        try:
            async with part:
                await self._block(savepoint.body, suffix)
                if savepoint.cancel_after_s is not None:
                    await self._saga.sleep("until_cancelled", LONG / 2)
        except* StepFailed, Rejected:
            self._note("", "savepoint", "failed")
        else:
            self._note("", "savepoint", "succeeded")
            value = self._value
        return value

    async def _run_child(self, child, suffix):
        name = child.name(suffix)
        saga = self._application.saga_of(child.program)
        job = Job(encode(child.program), self._value, self._job.account)
        if child.form == "detached":
            await self._saga.retriable(name, saga.detached(job))
            self._note_success(child, name)
            return

        options = {"compensation": self._application.undo_child} if child.form in ("call", "try") else {}
        step = self._method_for(child)(name, saga(job), **options)
        result = await self._race(step, name, "sleep" * child.races)
        self._note_success(child, name)
        self._value = result.value

    async def _run_sleep(self, sleep, suffix):
        name = sleep.label + suffix
        await self._race(
            self._saga.sleep(name, timedelta(seconds=sleep.seconds), past_pivot=self._value % 3 == 0), name, sleep.rival
        )

    async def _run_receive(self, receive, suffix):
        name = receive.name(suffix)
        await self._read(Task(f"{name}_ask_{receive.count}"))
        if receive.delay_s:
            await self._saga.sleep(name, timedelta(seconds=receive.delay_s))

        for number in range(receive.count):
            wait = self._saga.receive(UNSENT, QUESTION) if receive.replies else self._saga.wait_for(SIGNAL, Result)
            signal = await self._race(wait, f"{name}_{number}", "sleep" * receive.races)
            if receive.replies:  # The questions come in any order, so their values must not reach the program's.
                answer = answer_to(signal.value)
                await (self._saga.refuse if isinstance(answer, str) else self._saga.reply)(signal, answer)
            self._value = mix(self._value, mix(name, number) if receive.replies else signal.value)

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
        signal = await self._saga.wait_for(
            SIGNAL, Result, **end, on_timeout=expire.on_timeout, past_pivot=self._value % 3 == 0
        )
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
        except StepFailed as failure:
            self._catch(failure)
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
                if isinstance(error, StepFailed):
                    self._catch(error)
                elif error is not None:
                    raise error

        self._value = mix(*(fork._value for fork in forks))

    async def _run_cancellable(self, cancellable, suffix):
        listener = asyncio.create_task(self._saga.wait_for(CANCEL, Result, past_pivot=cancellable.past_pivot))
        work = asyncio.create_task(self._block(cancellable.body, suffix))
        await asyncio.wait((listener, work), return_when=asyncio.FIRST_COMPLETED)
        if not cancellable.past_pivot and work.cancel():
            raise Rejected("the client has cancelled", reason="ORDER_CANCELLED")
        listener.cancel()
        await work

    async def _run_reject(self, _reject, _suffix):
        raise Rejected("as scripted", reason="GIVEN_UP")

    async def _run_rollback(self, roll_back, _suffix):
        """The rows precede the call, so the oracle has them even if the coordinator's answer is lost."""
        if not self._permanent:
            raise Rejected("as scripted", reason=RETURNED)

        undone = list(self._permanent)
        # The method of a "try_final" step declares `compensation=False`, so leaving that step out would be no bug.
        required = [name for name in undone[1:] if self._permanent[name] != "try_final"]
        if roll_back.forgets and required and not self._has_row("", "fix"):
            undone.remove(required[-1])
        for name in undone:
            self._note(name, "vouched")
        await self._saga.roll_back("as scripted", reason=RETURNED, undone=undone)

    async def _run_mistake(self, mistake, suffix):
        if self._has_row("", "fix"):
            await self._block(mistake.corrected(), suffix)
        else:
            await getattr(copy(self), f"_make_{mistake.code.replace('-', '_')}")(mistake.label + suffix)

    def _reserve(self, name, effect="", *, is_rejected=False):
        return copy(self)._call(Call(name, "call", is_rejected), name, effect)

    async def _make_dropped_call(self, name):
        self._application.reserve(Task(name))

    async def _make_shared_step_name(self, name):
        for effect in (name, f"{name}_2"):
            await self._call(Call(name, "call"), name, effect)
        await self._saga.compensate(name)

    async def _make_savepoint_not_entered(self, name):
        part = self._saga.savepoint()
        await self._reserve(name)
        await part.compensate()

    async def _make_false_result_compensated(self, name):
        await self._saga.call(name, self._application.take(), compensation=self._application.undo_child)

    async def _make_unread_failure(self, name):
        await asyncio.wait([asyncio.create_task(self._reserve(name, is_rejected=True))])

    async def _make_unordered_tasks(self, name):
        for nap in asyncio.as_completed([self._saga.sleep(name, timedelta(seconds=seconds)) for seconds in (1, 2)]):
            await nap

    async def _make_unread_effect(self, name):
        kept = asyncio.create_task(self._reserve(name))
        with suppress(StepFailed):
            await asyncio.gather(kept, self._reserve(name, f"{name}_2", is_rejected=True))
        await asyncio.wait([kept])  # The corrected code also waits for both steps.

    async def _make_cancelled_effect(self, name):
        task = asyncio.create_task(self._reserve(name))
        await asyncio.sleep(0)
        task.cancel()

    async def _make_unread_event_value(self, name):
        if await self._receive_event(name):
            await self._reserve(name)

    async def _make_compared_event(self, name):
        assert await self._receive_event(name) != "reject"

    async def _receive_event(self, name):
        await self._read(Task(f"{name}_ids_ask_1"))
        return await self._saga.receive(Signal(SIGNAL, Result))

    async def _make_asyncio_timer(self, name):
        async with asyncio.timeout(LONG.total_seconds()):
            await self._saga.sleep(name, timedelta(seconds=10))

    async def _run_bug(self, _bug, _suffix):
        if not self._has_row("", "fix"):
            raise ZeroDivisionError

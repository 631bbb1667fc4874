"""Plays one case: its client, the sender of its signals, and an operator who reads the participant's rows."""

import asyncio
import traceback
from collections import Counter, defaultdict
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial

import grpc

from amends._payloads import to_message
from amends.errors import (
    AbortPendingError,
    CoordinatorUnavailableError,
    NoReplyError,
    PastPointOfNoReturnError,
    ReplyTimeoutError,
    SagaNotFoundError,
    SignalConflictError,
    SignalNotExpectedError,
    SignalRefusedError,
)
from amends.v1 import operator_service_pb2 as pb
from amends.v1 import saga_pb2
from amends.v1.saga_pb2 import DeadLetter
from amends_coordinator.core.functions.tries import UNCAUGHT
from tests.support.generated.actors import AUDIT, ENDED, wait_for_purge
from tests.support.generated.evidence import BY_HAND
from tests.support.generated.functions.service import CANCEL, QUESTION, SIGNAL, Job, Result
from tests.support.generated.functions.syntax import CANCEL_PREFIX, NOTICE, OPERATOR_OUTPUT, mix
from tests.support.generated.shrink import encode

LAUNCH = "amends_run"
RESOLVABLE = ("Reserve", "Release", "Settle", "Charge", "Authorize")
"""The methods whose outcome the operator can read from the rows."""
TOLD_COUNTS = {
    ("StepRejected", False): "caught_rejection",
    ("StepGivenUp", False): "caught_given_up",
    ("StepGivenUp", True): "caught_after_undo",
    ("compensated", True): "compensate",
}
"""The name of each count, by what a function was told of a step and whether an effect was undone."""
EVENTS = (
    *("abort", "abandoned_abort", "abort_accepted", "abort_refused", "cancel", "cancel_refused"),
    *("terminate", "run_now", "start", "rerun", "rerun_refused"),
    *("retry", "force", "resolve", "resolve_launch", "fix", "uncaught"),
)
"""The values of `Record.events`, except "purged", which needs retention."""
SAVEPOINT_COUNTS = ("succeeded_savepoints", "failed_savepoints", "cancelled_savepoints", "compensated_savepoints")
FIRST_VALUE = 1
SIGNAL_BOUND_S = 30
"""Shorter than the downtime of a restore that loses writes, so that no signal overtakes the step that asks for it."""


@dataclass
class Record:
    """What the actors know of one saga.

    Attributes:
        saga: Its last state before any purge.
        events: The commands that were sent, and their replies.
        skipped: The steps that the operator resolved as not having happened, or as undone by hand.
        supplied: The failed steps for which the operator made up a response.
        uncaught: The id of each step's first dead letter for an uncaught failure.
        steps_at_abort: Its steps when an abort was first known to wait for a pivot.
        steps_at_cancel: Its steps just after a cancellation was acknowledged.
        run_errors: The reasons for which its runs have failed.
        answers: What each question's value has got, with None for a `NoReplyError`.
    """

    saga: saga_pb2.Saga = field(default_factory=saga_pb2.Saga)
    events: set[str] = field(default_factory=set)
    skipped: set[str] = field(default_factory=set)
    supplied: set[str] = field(default_factory=set)
    uncaught: dict[str, str] = field(default_factory=dict)
    steps_at_abort: set[str] | None = None
    steps_at_cancel: set[str] | None = None
    run_errors: set[str] = field(default_factory=set)
    answers: dict[int, set] = field(default_factory=dict)

    @property
    def open_letters(self):
        return [letter for letter in self.saga.dead_letters if not letter.HasField("close_time")]

    @property
    def is_settled(self):
        return self.saga.state in ENDED and not self.open_letters and not self.saga.HasField("due_time")


class Family:
    """A case's saga with its descendants and its rerun. `play` fills in `records`, by saga id."""

    def __init__(self, host, application, case, account="shared"):
        self.case = case
        self.account = account
        self.records = defaultdict(Record)
        self.started_s = host.now()
        self.is_finished = False
        self.error = ""

        self._host = host
        self._application = application
        self._handle = None
        self._unsent = list(case.commands)
        self._signalled = set()
        self._first_seen_s = {}

    async def play(self):
        try:
            await self._start()
            await self._attend(self.case.name)
            if self._host.restore:
                await asyncio.wait([self._host.restore])
                await self._attend(self.case.name)
            if self.case.rerun:
                await self._rerun()
            if self._host.purges:
                await self._start_after_purge()
        except Exception:  # noqa: BLE001 - the oracle reports it
            self.error = traceback.format_exc()

        self.is_finished = True

    def forget(self):
        """Drop what a restore has made false."""
        self.records.clear()
        self._signalled.clear()

    async def _start(self):
        job = Job(encode(self.case.program), FIRST_VALUE, self.account)
        saga = self._application.saga_of(self.case.program)
        self._handle = await self._host.client.start(saga, job, saga_id=self.case.name)

    async def _start_after_purge(self):
        await wait_for_purge(self._host, self.case.name, interval_s=60)
        self.records[self.case.name].events.add("purged")
        await self._start()

    async def _rerun(self):
        by_filter = self.case.rerun == "by_filter"
        request = pb.RerunSagaRequest(saga_id=self.case.name, by_filter=by_filter, allow_unproven=True, **AUDIT)
        reply = await self._host.command("RerunSaga", request)

        events = self.records[self.case.name].events
        if isinstance(reply, grpc.aio.AioRpcError):
            events.add("rerun_refused")
        elif not reply.left_out:
            events.add("rerun")
            self._unsent.clear()
            await self._attend(reply.rerun_saga_id)

    async def _attend(self, root_id):
        """Poll a saga and its descendants until they have no work left."""
        delay_s = 0.1
        async with asyncio.TaskGroup() as commands:
            while not self.records[root_id].is_settled or self._unsettled_ids():
                for saga_id in self._unsettled_ids():
                    await self._inspect(saga_id, commands)
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 1.4, self._host.quiet_s / 3)

    def _unsettled_ids(self):
        return [saga_id for saga_id, record in self.records.items() if not record.is_settled]

    async def _inspect(self, saga_id, commands):
        try:
            saga = await self._host.client.get(saga_id)
        except SagaNotFoundError:  # Its parent has not started it yet, and may never do so.
            self.records.pop(saga_id, None)
            return
        record = self._remember(saga)

        for command in [each for each in self._unsent if _meets(saga, each.trigger)]:
            self._unsent.remove(command)
            commands.create_task(self._send(command, self.case.name if command.hits_root else saga_id))

        if "cancel" not in record.events and any(intent.step.startswith(CANCEL_PREFIX) for intent in saga.intents):
            record.events.add("cancel")
            commands.create_task(self._cancel(record))

        with suppress(SignalNotExpectedError, TimeoutError):
            async with asyncio.timeout(SIGNAL_BOUND_S):
                await self._send_signals(saga)

        for letter in record.open_letters:
            await self._settle(letter, record)

    def _remember(self, saga):
        record = self.records[saga.saga_id]
        if saga.purged:
            assert saga.state == record.saga.state, f"{saga.saga_id} was purged before the operator saw its end"
            record.saga.ClearField("due_time")
            return record

        record.saga = saga
        if record.steps_at_abort is None and saga.abort_pending:
            record.steps_at_abort = {intent.step for intent in saga.intents}
        for intent in saga.intents:
            if intent.child_saga_id:
                self.records.setdefault(intent.child_saga_id, Record())
            if intent.step == LAUNCH:
                record.run_errors |= {attempt.error_reason for attempt in intent.attempts}
        return record

    async def _send_signals(self, saga):
        """Answer each step that asks for signals. The first signal is sent twice."""
        for intent in saga.intents:
            name, _, count = intent.step.partition("_ask_")
            if count and name.endswith("_questions"):
                await asyncio.gather(*(self._ask(saga, mix(name, number)) for number in range(int(count))))
            elif count and (saga.saga_id, name) not in self._signalled:
                has_ids = name.endswith("_ids")
                for number in (*range(int(count)), 0):
                    payload = Result(mix(name, 0 if has_ids else number))
                    event_id = f"{name}-{number}" if has_ids else ""
                    uses_handle = number and saga.saga_id == self.case.name
                    send = self._handle.signal if uses_handle else partial(self._host.client.signal, saga.saga_id)
                    # Without ids, the coordinator cannot tell a repeat from a second event.
                    with nullcontext() if has_ids else suppress(SignalConflictError):
                        await send(SIGNAL, payload, event_id=event_id)
                self._signalled.add((saga.saga_id, name))

    async def _ask(self, saga, value):
        """Ask until there is an answer, and again after the saga's end."""
        answers = self.records[saga.saga_id].answers.setdefault(value, set())
        if answers and saga.state not in ENDED:
            return

        uses_handle = value % 2 and saga.saga_id == self.case.name
        ask = self._handle.ask if uses_handle else partial(self._host.client.ask, saga.saga_id)
        try:
            answers.add(await ask(QUESTION, value, event_id=str(value), timeout=timedelta(seconds=2)))
        except SignalRefusedError as error:
            answers.add(error.message)
        except NoReplyError:
            answers.add(None)
        except ReplyTimeoutError:
            pass

    async def _cancel(self, record):
        saga_id = record.saga.saga_id
        try:
            while not await self._is_cancel_decided(saga_id):  # noqa: ASYNC110 - it is remote
                await asyncio.sleep(0.1)
        except SignalNotExpectedError:
            record.events.add("cancel_refused")
            return

        saga = await self._host.client.get(saga_id)
        record.steps_at_cancel = {intent.step for intent in saga.intents}

    async def _is_cancel_decided(self, saga_id):
        """Send the cancellation. A function that works for longer than the client's patience leaves it undecided."""
        try:
            await self._host.client.signal(saga_id, CANCEL, Result(0), event_id="cancel")
        except CoordinatorUnavailableError as error:
            if error.reason != "SAGA_BUSY":
                raise
            return False
        return True

    async def _send(self, command, saga_id):
        await asyncio.sleep(command.delay_s)
        self.records[saga_id].events.add(command.kind)
        match command.kind:
            case "abort":
                await self._abort(saga_id)
            case "abandoned_abort":  # Nobody repeats it, so the coordinator must remember it.
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._abort(saga_id), 1)
            case "terminate":
                await self._host.command("TerminateSaga", pb.TerminateSagaRequest(saga_id=saga_id, **AUDIT))
            case "run_now":
                await self._host.command("RetrySaga", pb.RetrySagaRequest(saga_id=saga_id, **AUDIT))
            case "start":
                await self._start()

    async def _abort(self, saga_id):
        record = self.records[saga_id]
        try:
            await self._host.client.abort(saga_id, "generated")
            record.events.add("abort_accepted")
        except PastPointOfNoReturnError:
            record.events.add("abort_refused")
        except AbortPendingError:
            saga = await self._host.client.get(saga_id)
            record.steps_at_abort = record.steps_at_abort or {intent.step for intent in saga.intents}

    async def _settle(self, letter, record):
        first_seen_s = self._first_seen_s.setdefault(letter.dead_letter_id, self._host.now())
        resolves = self.case.operator in ("resolve", "by_hand")
        # A rollback repeats no action, and this one has no lookup.
        resolves |= record.saga.HasField("failure") and letter.method.endswith("/Authorize")

        if letter.reason in (DeadLetter.REASON_ABORT_TOO_LATE, DeadLetter.REASON_TIMED_OUT):
            await self._resolve(letter, saga_pb2.RESOLUTION_HAPPENED)
        elif letter.step == LAUNCH:
            await self._settle_launch(letter, record)
        elif UNCAUGHT in letter.last_error:
            await self._settle_uncaught(letter, record)
        elif letter.reason == DeadLetter.REASON_OUTCOME_UNKNOWN and "has rolled back" in letter.last_error:
            await self._resolve_step(letter, record)  # A tried child is unproven, so a retry would be refused.
        elif not (resolves and record.saga.function and letter.method.endswith(RESOLVABLE)):
            await self._retry(letter)
        elif self._host.now() >= first_seen_s + self._host.quiet_s:
            await self._resolve_step(letter, record)

    async def _settle_launch(self, letter, record):
        """Fix the code and retry. Supply the output if that did not help, or if this operator works by hand."""
        is_bug = letter.error_reason in ("FUNCTION_FAULT", "FUNCTION_RAISED", "HISTORY_MISMATCH")
        if is_bug and ("fix" in record.events or self.case.operator == "by_hand"):
            record.events.add("resolve_launch")
            await self._resolve(letter, saga_pb2.RESOLUTION_HAPPENED, Result(OPERATOR_OUTPUT))
            return

        if is_bug:
            record.events.add("fix")
            with self._application.database.account(letter.saga_id, "") as account:
                account.add("fix")
        await self._retry(letter)

    async def _settle_uncaught(self, letter, record):
        """Retry the step once. Supply its response if that did not help, or if this operator works by hand."""
        record.events.add("uncaught")
        record.skipped.discard(letter.step)
        first_id = record.uncaught.setdefault(letter.step, letter.dead_letter_id)
        if first_id == letter.dead_letter_id and self.case.operator != "by_hand":
            await self._retry(letter)
        else:
            record.supplied.add(letter.step)
            await self._resolve(letter, saga_pb2.RESOLUTION_HAPPENED, Result(OPERATOR_OUTPUT))

    async def _resolve_step(self, letter, record):
        is_undo = letter.direction == saga_pb2.DIRECTION_COMPENSATION
        if self.case.operator == "by_hand" and letter.method.endswith("/Authorize"):
            record.skipped.add(letter.step)
            is_undo = True

        with self._application.database.account(letter.saga_id, letter.step) as account:
            done = account.rows("do")
            if is_undo and done and not account.rows("undo"):
                account.add("undo", BY_HAND)

        record.events.add("resolve")
        if is_undo:
            await self._resolve(letter, saga_pb2.RESOLUTION_UNDONE_BY_HAND)
        elif done:
            await self._resolve(letter, saga_pb2.RESOLUTION_HAPPENED, Result(mix(letter.step, done[0].detail)))
        else:
            record.skipped.add(letter.step)
            await self._resolve(letter, saga_pb2.RESOLUTION_DID_NOT_HAPPEN)

    async def _retry(self, letter):
        forced = self.case.operator == "force"
        self.records[letter.saga_id].events.add("force" if forced else "retry")
        request = pb.RetryDeadLetterRequest(dead_letter_id=letter.dead_letter_id, forced=forced, **AUDIT)
        await self._host.command("RetryDeadLetter", request)

    async def _resolve(self, letter, resolution, response=None):
        request = pb.ResolveDeadLetterRequest(dead_letter_id=letter.dead_letter_id, resolution=resolution, **AUDIT)
        if response is not None:
            request.response.Pack(to_message(Result, response, "the response"))
        await self._host.command("ResolveDeadLetter", request)


def _meets(saga, trigger):
    if trigger == "undoing":
        directions = {intent.direction for intent in saga.intents}
        return saga.state == saga_pb2.Saga.STATE_RUNNING and saga_pb2.DIRECTION_COMPENSATION in directions
    return not trigger or getattr(saga, trigger)


def count_functions(families, rows):
    """Return how many saga functions, children included, met each feature and each command."""
    names = ("sagas", "committed", *EVENTS, *SAVEPOINT_COUNTS, *TOLD_COUNTS.values())
    counts = Counter(dict.fromkeys(names, 0))
    for record in (record for family in families for record in family.records.values() if record.saga.function):
        saga = record.saga
        counts["sagas"] += 1
        counts["committed"] += saga.state == saga_pb2.Saga.STATE_COMMITTED
        counts["children"] += bool(saga.parent_saga_id)
        counts["parents"] += any(intent.child_saga_id for intent in saga.intents)
        counts["lock_waiters"] += saga.lock_time.ToMicroseconds() > saga.create_time.ToMicroseconds()
        counts["mismatches"] += "HISTORY_MISMATCH" in record.run_errors
        counts["faults"] += "FUNCTION_FAULT" in record.run_errors
        counts["silent_runs"] += "FUNCTION_SILENT" in record.run_errors
        counts["abort_in_pivot"] += record.steps_at_abort is not None
        counts["cancelled"] += saga.failure.reason == "ORDER_CANCELLED"
        counts["roll_backs"] += bool(saga.undone_steps)
        counts["reminders"] += any(intent.step.endswith("_reminder") for intent in saga.intents)
        counts["questions"] += bool(record.answers)
        counts["statuses"] += bool(saga.status)
        counts["declared_notices"] += any(intent.step == NOTICE for intent in saga.intents)
        counts.update(sorted(record.events))

    counts.update(f"{row.detail}_savepoints" for row in rows if row.kind == "savepoint")
    undone = {(row.saga_id, row.step) for row in rows if row.kind == "undo"}
    told = {(row.saga_id, row.detail, (row.saga_id, row.step) in undone) for row in rows if row.kind == "told"}
    counts.update(
        TOLD_COUNTS[news, is_undone] for _, news, is_undone in sorted(told) if (news, is_undone) in TOLD_COUNTS
    )
    return counts

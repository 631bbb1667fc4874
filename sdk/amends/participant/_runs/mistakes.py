"""Finds the likely mistakes of a saga function. They only cause warnings, because each may be deliberate."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from enum import StrEnum

from amends._definition.signals import EventUses
from amends._shared.formats import some_of
from amends._shared.saga_functions import MAX_STEPS, STEP_CANCELLED, signal_of
from amends.participant._runs.branches import Branch, Branches
from amends.participant._runs.endings import UNUSED_CALL
from amends.participant._runs.history import History
from amends.participant._runs.steps import AskedCall, AskedWait, OnCancel
from amends.v1.saga_definition_pb2 import STEP_KIND_RETRIABLE
from amends.v1.saga_service_pb2 import EndRunRequest, HistoryStep


class Mistake(StrEnum):
    """The text of a warning. It follows the function's name, and takes one subject, such as a step."""

    DROPPED_CALL = f"never ran a call. {UNUSED_CALL}"
    IGNORED_REJECTION = (
        "went on after one of its tasks raised Rejected with the reason %s. A listener cannot stop a pivot that has"
        " begun, so cancel a saga with abort(). After gather(), test each result with isinstance(result,"
        " BaseException). To go on deliberately, catch Rejected inside the task"
    )
    UNREAD_FAILURE = (
        "passed its point of no return without reading the failure of step %r. Await its task before the pivot or the"
        " return. To go on deliberately, catch StepFailed inside the task"
    )
    UNREAD_EFFECT = (
        "never read the outcome of step %r, which took effect. Await its task, compensate the step, or use"
        " gather(..., return_exceptions=True)"
    )
    CANCELLED_EFFECT = (
        "cancelled step %r, which still took effect. To fall back to another provider, use try_call() with retry="
        " instead of a race. If the effect may stay, use retriable() or call(..., compensation=False)"
    )
    WITHDRAWN_CALL = (
        "cancelled %s which was withdrawn and will never run. If it must run, await it or, after the pivot, use"
        " retriable(). A TaskGroup cancels its other tasks when one fails. For a fallback, use try_call() with retry="
        " instead of a race. For a reminder, use call(..., compensation=False) in a savepoint"
    )
    INTERRUPTING_WAIT = (
        "was past its point of no return when the earlier wait %s. If that wait cancels or expires an order, cancel it"
        " when the pivot returns. If it should race the later steps, use sleep() or wait_for() with past_pivot=True"
    )
    OVERTAKEN_WAIT = (
        "began a call although its wait %r was over. A wait from before the point of no return does not interrupt the"
        " calls after it. Cancel the wait when the pivot returns, or pass past_pivot=True"
    )
    SHARED_NAME = (
        "called compensate(%r), which undoes every step of that name, and there are several. To undo only one item of a"
        " loop or a gather(), put its steps in saga.savepoint(). To undo them all, pass every=True"
    )
    MISSING_BLOCK = (
        "compensated a savepoint that it never entered, which does not undo step %r. A savepoint covers only the steps"
        " inside its `with` or `async with` block"
    )
    LONG_HISTORY = (
        f"has used half of a saga's {MAX_STEPS:,} steps at step %r. A saga that reaches the limit can take no other"
        " step, even after a fix. Divide the work among child sagas, or poll inside one step. See"
        " docs/guides/function-waits.md#poll-inside-one-step"
    )
    DROPPED_QUESTION = (
        "received the question %r and never answered it, so its sender waits until the saga ends. Take it with"
        " saga.receive(), and call saga.reply() or saga.refuse() on every path"
    )
    UNREAD_VALUE = (
        "tested the event of signal %r and never read its value. An event is true even if its value is False, so test"
        " `event.value`. To detect only a timeout, write `event is None`"
    )
    FALSE_RESULT = (
        "rolled back after step %r returned False. That counts as a success, so its compensation runs. If the step did"
        " nothing, raise Rejected in it"
    )
    TIMER = (
        "ran an asyncio timer, such as asyncio.timeout(), while it awaited step %r. Such a timer starts again in each"
        " run, so it may never fire. Pass timeout= to the step, or race it with saga.sleep()"
    )


AFFECT_MONEY = (
    Mistake.UNREAD_FAILURE,
    Mistake.UNREAD_EFFECT,
    Mistake.UNREAD_VALUE,
    Mistake.CANCELLED_EFFECT,
    Mistake.MISSING_BLOCK,
    Mistake.IGNORED_REJECTION,
    Mistake.WITHDRAWN_CALL,
    Mistake.INTERRUPTING_WAIT,
)
"""Someone may have to correct these sagas by hand, so a worker logs each one that commits."""


class Mistakes:
    """The mistakes of one run.

    Attributes:
        found: The first subject of each.
        unanswered: A weak reference to each question that has no answer yet, by its name and number.
        events: The signal's name, a weak reference and the uses of each event whose truth could mislead.
        false_step: A step that has returned False, and whose `compensation=` cannot see that.
        report_now: Warns of them without waiting for the end of the run. The worker sets it.
    """

    def __init__(self, branches: Branches, history: History) -> None:
        self.found: dict[Mistake, str] = {}
        self.report_now: Callable[[], None] | None = None
        self.unanswered: dict[tuple[str, int], Callable[[], object]] = {}
        self.events: list[tuple[str, Callable[[], object], EventUses]] = []
        self.false_step = ""
        self._interrupted_calls: set[int] = set()  # the ids of their weak references
        self._withdrawn: list[str] = []
        self._pivot_branch: Branch | None = None
        self._early_waits: Container[str] = ()  # open at the pivot, and not declared to race the later steps
        self._early_timeout = ""
        self._branches = branches
        self._history = history

    def add(self, mistake: Mistake, subject: str | None) -> None:
        """Note a mistake, unless it has no subject."""
        if subject:
            self.found.setdefault(mistake, subject)

    def add_urgent(self, mistake: Mistake, subject: str) -> None:
        """Warn at once. A loop of short sleeps stays in one run until it reaches the step limit."""
        self.add(mistake, subject)
        if self.report_now is not None:
            self.report_now()

    def check_cancelled(self, step: AskedCall, outcome: HistoryStep) -> None:
        if outcome.rejection.reason == STEP_CANCELLED and step.is_lost_if_withdrawn:
            self._withdrawn.append(repr(step.name))
            subject = "steps %s, each of" if len(self._withdrawn) > 1 else "step %s,"
            self.found[Mistake.WITHDRAWN_CALL] = subject % some_of(self._withdrawn, 20)
        # An effect that needs a cleanup gets no warning, because the run fails unless the function deals with it.
        elif step.has_effect_to_read and not step.needs_cleanup and step.cancellation is not OnCancel.ABANDON:
            self.add(Mistake.CANCELLED_EFFECT, step.name)

    def check_early_wait(self, wait: HistoryStep, unfinished: Iterable[AskedCall]) -> None:
        """Check the outcome of a wait that began before the point of no return.

        An order has 30 minutes to be paid. The customer pays in the last one, and invoicing is down. The timer then
        ends during the invoice's backoff, and the function takes the paid order for an expired one.
        """
        for step in unfinished:
            was_sent = self._history.positions[step.name] < wait.earlier_step_count
            if was_sent and (self._history.has_seen_point_of_no_return or step.stored_kind == STEP_KIND_RETRIABLE):
                self.add(Mistake.INTERRUPTING_WAIT, f"{wait.name!r} ended during step {step.name!r}")

    def note_pivot(self, pivot: AskedCall, waits: Iterable[AskedWait]) -> None:
        self._pivot_branch = pivot.branch
        self._early_waits = {step.name for step in waits if step.is_receive or not step.wait.past_pivot}

    def note_wait(self, wait: HistoryStep) -> None:
        """Remember an early wait that has timed out, if no other wait ends before the pivot's task is stopped.

        The timeout alone proves nothing, because it may be a pause or a reminder. A signal may end a subscription.
        """
        if self._pivot_branch and not self._pivot_branch.is_cancelled:
            has_timed_out = wait.HasField("rejection") or not signal_of(wait.name)
            self._early_timeout = wait.name if has_timed_out and wait.name in self._early_waits else ""

    def note_step_failure(self) -> None:
        """Remember the calls that the function holds. The step's exception may keep it from using them."""
        unused = self._branches.unused_calls
        self._interrupted_calls.update(id(reference) for reference, _ in unused if reference() is not None)

    def check_failures(self, ignored: Container[str] = ()) -> None:
        """Look for a failed step that should have stopped the saga."""
        for branch in self._branches.failed:
            if branch.unread_failure not in ignored:
                self.add(Mistake.UNREAD_FAILURE, branch.unread_failure)

    def check_ending(self, ending: EndRunRequest, steps: Iterable[AskedCall | AskedWait]) -> None:
        if ending.HasField("rejection"):
            self.add(Mistake.FALSE_RESULT, self.false_step)

        unused = self._branches.unused_calls
        if ending.rejection.step:
            # This finds `except StepRejected: refund(cents); raise`.
            dropped = {method for reference, method in unused if id(reference) not in self._interrupted_calls}
            self.add(Mistake.DROPPED_CALL, " or ".join(sorted(dropped)))
            return

        calls = [step for step in steps if isinstance(step, AskedCall)]
        has_returned = ending.HasField("output")
        # A call that is still referenced may be used after a wait, or by `compensation=lambda _: call`.
        may_keep_calls = not has_returned or any(callable(step.options.get("compensation")) for step in calls)
        dropped = {method for reference, method in unused if reference() is None or not may_keep_calls}
        self.add(Mistake.DROPPED_CALL, " or ".join(sorted(dropped)))

        self._check_early_timeout(has_returned=has_returned)
        self._check_events(has_returned=has_returned)
        for (question, _), reference in self.unanswered.items():
            # A function that still has the event may answer it after its wait.
            if reference() is None or ending.WhichOneof("ending") in ("output", "rejection"):
                self.add(Mistake.DROPPED_QUESTION, question)

        if has_returned or self._history.has_seen_point_of_no_return:
            for branch in reversed(self._branches.failed):
                self.add(Mistake.IGNORED_REJECTION, branch.rejected_reason)
        if has_returned:
            self.check_failures()
            for step in calls:
                if self._branches.is_left_behind(step.branch) and step.has_effect_to_read and not step.is_harmless:
                    self.add(Mistake.UNREAD_EFFECT, step.name)

    def _check_early_timeout(self, *, has_returned: bool) -> None:
        branch = self._pivot_branch
        if branch is None or not self._early_timeout:
            return
        if branch.is_cancelled or (has_returned and self._branches.is_running(branch)):
            subject = f"{self._early_timeout!r} timed out, and the function then stopped the task that ran the pivot"
            self.add(Mistake.INTERRUPTING_WAIT, subject)

    def _check_events(self, *, has_returned: bool) -> None:
        for signal, event, uses in self.events:
            # A function that still has the event may read it after its wait.
            if uses.is_tested and not uses.is_read and (has_returned or event() is None):
                self.add(Mistake.UNREAD_VALUE, signal)

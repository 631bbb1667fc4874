"""Finds the likely mistakes of a saga function. They only cause warnings, because each may be deliberate."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence

from amends._definition.signals import EventUses
from amends._shared.catalogue.emitting import is_accepted
from amends._shared.catalogue.entries.functions import (
    CANCELLED_EFFECT,
    DROPPED_CALL,
    DROPPED_QUESTION,
    FALSE_RESULT_COMPENSATED,
    IGNORED_REJECTION,
    INTERRUPTING_WAIT,
    SAVEPOINT_NOT_ENTERED,
    UNREAD_EFFECT,
    UNREAD_EVENT_VALUE,
    UNREAD_FAILURE,
    WITHDRAWN_CALL,
)
from amends._shared.catalogue.kinds import WarningKind, WarningText
from amends._shared.formats import some_of
from amends._shared.saga_functions import MAX_STEPS, STEP_CANCELLED, signal_of
from amends.participant._saga_functions.runs.branches import Branch, Branches
from amends.participant._saga_functions.runs.history import History
from amends.participant._saga_functions.runs.steps import AskedCall, AskedWait, OnCancel
from amends.v1.saga_definition_pb2 import STEP_KIND_RETRIABLE
from amends.v1.saga_service_pb2 import EndRunRequest, HistoryStep

AFFECT_MONEY = (
    UNREAD_FAILURE,
    UNREAD_EFFECT,
    UNREAD_EVENT_VALUE,
    CANCELLED_EFFECT,
    SAVEPOINT_NOT_ENTERED,
    IGNORED_REJECTION,
    WITHDRAWN_CALL,
    INTERRUPTING_WAIT,
)
"""Someone may have to correct these sagas by hand, so a worker logs each one that commits."""


class Mistakes:
    """The mistakes of one run.

    Attributes:
        found: The steps or signals that have each kind of mistake, with a detail for its text.
        unanswered: A weak reference to each question that has no answer yet, by its name and number.
        events: The signal's name, a weak reference and the uses of each event that an `if` could misread. An event is
            true even if its value is false.
        false_step: A step that has returned False, and whose `compensation=` cannot see that.
        report_now: Warns of them without waiting for the end of the run. The worker sets it.
    """

    def __init__(self, branches: Branches, history: History) -> None:
        self.found: dict[WarningKind, dict[str, str]] = {}
        self.report_now: Callable[[], None] | None = None
        self.unanswered: dict[tuple[str, int], Callable[[], object]] = {}
        self.events: list[tuple[str, Callable[[], object], EventUses]] = []
        self.false_step = ""
        self._interrupted_calls: set[int] = set()  # the ids of their weak references
        self._pivot_branch: Branch | None = None
        self._early_waits: Container[str] = ()  # open at the pivot, and not declared to race the later steps
        self._early_timeout = ""
        self._branches = branches
        self._history = history

    def add(self, kind: WarningKind, name: str | None, detail: str = "") -> None:
        """Note a mistake at a step or a signal, unless there is none."""
        if name:
            self.found.setdefault(kind, {}).setdefault(name, detail)

    def describe(self, kind: WarningKind, saga: str, function: str) -> WarningText | None:
        """Return the warning for the first name at which a mistake is not accepted, if there is one."""

        def warning_at(name: str, names: Sequence[str] = ()) -> WarningText:
            listed = some_of([repr(name) for name in names], 20)
            return kind(
                f"{saga}.{name}",
                function=function,
                name=name,
                detail=self.found[kind][name],
                names=" or ".join(names),
                steps=f"steps {listed}, each of" if len(names) > 1 else f"step {listed},",
                limit=MAX_STEPS,
            )

        names = [name for name in self.found[kind] if not is_accepted(warning_at(name))]
        return warning_at(names[0], names) if names else None

    def add_urgent(self, kind: WarningKind, name: str) -> None:
        """Warn now, and not when the run ends. A loop of short sleeps may stay in one run up to the step limit."""
        self.add(kind, name)
        if self.report_now is not None:
            self.report_now()

    def check_cancelled(self, step: AskedCall, outcome: HistoryStep) -> None:
        if outcome.rejection.reason == STEP_CANCELLED and step.is_lost_if_withdrawn:
            self.add(WITHDRAWN_CALL, step.name)
        # An effect that needs a cleanup gets no warning, because the run fails unless the function deals with it.
        elif step.has_effect_to_read and not step.needs_cleanup and step.cancellation is not OnCancel.ABANDON:
            self.add(CANCELLED_EFFECT, step.name)

    def check_early_wait(self, wait: HistoryStep, unfinished: Iterable[AskedCall]) -> None:
        """Check the outcome of a wait that began before the point of no return.

        An order has 30 minutes to be paid. The customer pays in the last one, and invoicing is down. The timer then
        ends during the invoice's backoff, and the function takes the paid order for an expired one.
        """
        for step in unfinished:
            was_sent = self._history.positions[step.name] < wait.earlier_step_count
            if was_sent and (self._history.has_seen_point_of_no_return or step.stored_kind == STEP_KIND_RETRIABLE):
                self.add(INTERRUPTING_WAIT, wait.name, f"ended during step {step.name!r}")

    def note_pivot(self, pivot: AskedCall, waits: Iterable[AskedWait]) -> None:
        self._pivot_branch = pivot.branch
        self._early_waits = {step.name for step in waits if step.is_receive or not step.wait.past_pivot}

    def note_wait(self, wait: HistoryStep) -> None:
        """Remember whether the latest wait to end was open at the pivot, and has timed out.

        `_check_early_timeout` warns if the function then stops the task that ran the pivot. The timeout alone is no
        mistake, because it may be a pause or a reminder. Nor is a stop after a signal, which may end a subscription.
        """
        if self._pivot_branch and not self._pivot_branch.is_cancelled:
            has_timed_out = wait.HasField("rejection") or not signal_of(wait.name)
            self._early_timeout = wait.name if has_timed_out and wait.name in self._early_waits else ""

    def note_step_failure(self) -> None:
        """Remember the unused `Call` objects. The step's exception may skip their use, which deserves no warning."""
        unused = self._branches.unused_calls
        self._interrupted_calls.update(id(reference) for reference, _ in unused if reference() is not None)

    def check_failures(self, ignored: Container[str] = ()) -> None:
        """Look for a failed step that should have stopped the saga."""
        for branch in self._branches.failed:
            if branch.unread_failure not in ignored:
                self.add(UNREAD_FAILURE, branch.unread_failure)

    def check_ending(self, ending: EndRunRequest, steps: Iterable[AskedCall | AskedWait]) -> None:
        if ending.HasField("rejection"):
            self.add(FALSE_RESULT_COMPENSATED, self.false_step)

        unused = self._branches.unused_calls
        if ending.rejection.step:
            # This finds `except StepRejected: refund(cents); raise`.
            dropped = {method for reference, method in unused if id(reference) not in self._interrupted_calls}
            self._add_dropped_calls(dropped)
            return

        calls = [step for step in steps if isinstance(step, AskedCall)]
        has_returned = ending.HasField("output")
        # A call that is still referenced may be used after a wait, or by `compensation=lambda _: call`.
        may_keep_calls = not has_returned or any(callable(step.options.get("compensation")) for step in calls)
        dropped = {method for reference, method in unused if reference() is None or not may_keep_calls}
        self._add_dropped_calls(dropped)

        self._check_early_timeout(has_returned=has_returned)
        self._check_events(has_returned=has_returned)
        for (question, _), reference in self.unanswered.items():
            # A function that still has the event may answer it after its wait.
            if reference() is None or ending.WhichOneof("ending") in ("output", "rejection"):
                self.add(DROPPED_QUESTION, question)

        if has_returned or self._history.has_seen_point_of_no_return:
            for branch in reversed(self._branches.failed):
                self.add(IGNORED_REJECTION, branch.rejected_reason)
        if has_returned:
            self.check_failures()
            for step in calls:
                if self._branches.is_left_behind(step.branch) and step.has_effect_to_read and not step.is_harmless:
                    self.add(UNREAD_EFFECT, step.name)

    def _add_dropped_calls(self, methods: Iterable[str]) -> None:
        for method in sorted(methods):
            self.add(DROPPED_CALL, method)

    def _check_early_timeout(self, *, has_returned: bool) -> None:
        branch = self._pivot_branch
        if branch is None or not self._early_timeout:
            return
        if branch.is_cancelled or (has_returned and self._branches.is_running(branch)):
            detail = "timed out, and the function then stopped the task that ran the pivot"
            self.add(INTERRUPTING_WAIT, self._early_timeout, detail)

    def _check_events(self, *, has_returned: bool) -> None:
        for signal, event, uses in self.events:
            # A function that still has the event may read it after its wait.
            if uses.is_tested and not uses.is_read and (has_returned or event() is None):
                self.add(UNREAD_EVENT_VALUE, signal)

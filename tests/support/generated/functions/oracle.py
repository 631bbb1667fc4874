"""Compares the participant's rows and the sagas' final states with the `Reference` of each program.

* `duplicated`: an effect or its compensation happened twice.
* `wrong-effect`: an effect or a child is not in the program, has another value, or comes before a wait has ended.
* `effect-lost`: the saga went on without an effect, or committed and undid one that the function wanted.
* `effect-left`: the saga rolled back and kept an effect that nobody had vouched for, or undid one that never happened.
* `wrong-vouching`: the saga shows other `undone_steps` than its function has named.
* `told-too-early`: a function caught a step's failure, or `compensate` returned, and the effect remained or came later.
* `half-a-block`: a step of an undone savepoint kept its effect until the function's next effect, or until the commit.
* `wrong-exception`: `try_call` reported a fault as a rejection, or a rejection as a fault.
* `wrong-answer`: a question got another's answer or two different ones, or was denied a reply that is stored.
* `wrong-stamp`: `now()` is outside its bounds, two steps got the same `uuid()`, or the last status or label is wrong.
* `wrong-order`: a compensation or an `on_compensated` step ran too early.
* `wrong-outcome`: the output is wrong, or a rollback has no cause. A crash, a bug or an edit is never one.
* `fault-ignored`: a function with a fault committed, although nobody had fixed it or supplied its output.
* `failed-run`: a run failed although its code was correct and its processes were alive.
* `abort-ignored`: the outcome contradicts an abort's reply, or another pivot began after a stored abort.
* `cancel-ignored`: a listening function passed its point of no return after a cancellation had been acknowledged.
* `rerun-unsafe`, `rerun-refused`: see docs/reference/repairs.md.
* `lock-overlap`: the effects of two sagas with one lock are interleaved.
* `unfinished`, `client-error`: the actors did not get to their end.
"""

import itertools
from collections import Counter, defaultdict

from amends._client.handle import unpack
from amends._definition.signals import reply_class
from amends._protocol.saga_functions import REPLY_INFIX
from amends.v1.saga_pb2 import DIRECTION_ACTION, Intent, Saga
from tests.support.generated.evidence import BY_HAND
from tests.support.generated.functions.actors import FIRST_VALUE
from tests.support.generated.functions.reference import Reference
from tests.support.generated.functions.service import Result
from tests.support.generated.functions.syntax import (
    MAILS,
    NOTICE,
    OPERATOR_OUTPUT,
    RETURNED,
    SHORT_TIMEOUT_S,
    TRIES,
    Child,
    answer_to,
    has_flaw,
)
from tests.support.generated.oracle import Violation

RUN_ERRORS = {"FUNCTION_FAULT", "FUNCTION_RAISED", "FUNCTION_SILENT", "HISTORY_MISMATCH", "STEP_CANCELLED"}
ABORTS = {"abort", "abandoned_abort"}
CLOCK_ERROR_S = 0.25
"""A node estimates the time of its database."""


def judge_functions(families, rows, *, has_faults):
    """Return the violations. `rows` are in the order of their commits."""
    rows_by_saga = defaultdict(list)
    for row in rows:
        rows_by_saga[row.saga_id].append(row)

    effects = [row for row in rows if row.kind in ("do", "undo")]
    counts = Counter((row.saga_id, row.step, row.kind) for row in effects)
    repeated = [key for key, count in counts.items() if count > 1]
    violations = [Violation("duplicated", saga_id, f"{step} has two {kind} rows") for saga_id, step, kind in repeated]
    for family in families:
        violations += _judge_family(family, rows_by_saga, has_faults)
    return [*violations, *_lock_overlaps(families, effects), *_repeated_uuids(rows)]


def _repeated_uuids(rows):
    owners = {}
    for row in (row for row in rows if row.kind == "stamp"):
        owner = owners.setdefault(row.ticket, (row.saga_id, row.step))
        if owner != (row.saga_id, row.step):
            yield Violation("wrong-stamp", row.saga_id, f"{row.step} has the UUID of {owner}")


def outcome_of(saga):
    """Return the value of a saga's output, or the reason of its failure."""
    if saga.state == Saga.STATE_COMMITTED:
        return unpack(saga.output, Result, "the output").value
    return saga.failure.reason


def _judge_family(family, rows_by_saga, has_faults):
    name = family.case.name
    if family.error:
        yield Violation("client-error", name, family.error)
        return
    if not family.is_finished:
        unsettled = [saga_id for saga_id, record in family.records.items() if not record.is_settled]
        yield Violation("unfinished", name, f"these sagas have work left: {unsettled}")
        return

    unjudged = {*family.records, *(saga_id for saga_id in rows_by_saga if saga_id.partition("~")[0] == name)}
    roots = [record for record in family.records.values() if not record.saga.parent_saga_id]
    queue = [(record, family.case.program, FIRST_VALUE) for record in roots]

    while queue:
        record, program, value = queue.pop()
        saga_id = record.saga.saga_id
        oracle = _SagaOracle(family, record, program, value, rows_by_saga)
        yield from (Violation(rule, saga_id, text) for rule, text in oracle.check(has_faults=has_faults))
        yield from (Violation("wrong-answer", saga_id, text) for text in _check_answers(record))
        queue += oracle.expected_children()
        unjudged.remove(saga_id)

    yield from (Violation("wrong-effect", saga_id, "no program starts this saga") for saga_id in sorted(unjudged))
    yield from (Violation(rule, name, text) for rule, text in _check_rerun(family, rows_by_saga))


def _check_answers(record):
    replies = (intent.response for intent in record.saga.intents if REPLY_INFIX in intent.step)
    stored = [unpack(reply, reply_class(int), "a reply") for reply in replies]
    given = [reply.message or reply.value for reply in stored]
    if len(set(given)) < len(given):
        yield f"a question was answered twice: {given}"

    for value, answers in record.answers.items():
        expected = answer_to(value) if answer_to(value) in given else None
        if answers - {expected}:
            yield f"the question {value} got {answers} instead of {expected}"


def _vouched(saga, rows_by_saga):
    """Return the steps that a function has named in `roll_back`, if its saga has then rolled back."""
    rows = rows_by_saga.get(saga.saga_id, ()) if saga.state == Saga.STATE_COMPENSATED else ()
    return {row.step for row in rows if row.kind == "vouched"}


def _check_rerun(family, rows_by_saga):
    root = family.records[family.case.name]
    originals = [record.saga for saga_id, record in family.records.items() if "~re-run" not in saga_id]
    names = [saga.definition_name for saga in originals]
    takes_signals = not all(name.endswith(("plain", "locked")) for name in names)
    is_unwanted = family.case.rerun == "by_filter" and "abort_accepted" in root.events
    has_vouched = any(_vouched(saga, rows_by_saga) for saga in originals)
    is_safe = root.saga.state == Saga.STATE_COMPENSATED and not (takes_signals or has_vouched)
    if "rerun" in root.events and (is_unwanted or not is_safe):
        yield (
            "rerun-unsafe",
            "it has committed, takes signals, was aborted or has vouched for an effect",
        )

    # A child that never started may still be in the history, with its signals.
    child_ids = {intent.child_saga_id for saga in originals for intent in saga.intents} - {""}
    if (
        is_safe
        and child_ids <= family.records.keys()
        and root.events & {"rerun_refused", "purged"} == {"rerun_refused"}
    ):
        yield "rerun-refused", "it may run again, and has no work left"


def _lock_overlaps(families, rows):
    """An `on_compensated` step runs without the lock, so a saga that rolls back holds it until its last undo."""
    holders = {
        saga_id: (family.account, record.saga.state)
        for family in families
        for saga_id, record in family.records.items()
        if record.saga.definition_name == "locked"
    }
    undone = {(row.saga_id, row.step) for row in rows if row.kind == "undo"}

    writers = defaultdict(list)
    for row in rows:
        account, state = holders.get(row.saga_id, (None, None))
        if account and (state == Saga.STATE_COMMITTED or (row.saga_id, row.step) in undone):
            writers[account].append(row.saga_id)

    for account, saga_ids in writers.items():
        for saga_id, turns in Counter(saga_id for saga_id, _ in itertools.groupby(saga_ids)).items():
            if turns > 1:
                yield Violation("lock-overlap", saga_id, f"another saga ran meanwhile on {account}")


class _SagaOracle:
    """Judges one saga. A child counts as an effect once it has committed or, if it is detached, started."""

    def __init__(self, family, record, program, value, rows_by_saga):
        self._family = family
        self._record = record
        self._saga = record.saga
        self._rows_by_saga = rows_by_saga
        self._rows = rows_by_saga.get(self._saga.saga_id, [])
        self._is_committed = self._saga.state == Saga.STATE_COMMITTED

        # An operator's retry can start a second child for one step. The later one counts.
        self._children = [child for child in family.records.values() if child.saga.parent_saga_id == self._saga.saga_id]
        outcomes = {child.saga.parent_step: outcome_of(child.saga) for child in self._children}
        actions = [intent for intent in self._saga.intents if intent.direction == DIRECTION_ACTION]
        rejected = {action.step for action in actions if action.state == Intent.STATE_REJECTED}
        self._reference = Reference(program, value, outcomes, record, rejected)
        self._steps = self._reference.steps

        self._undone = self._with_row("undo")
        self._done = self._with_row("do")
        self._done |= {step for step, outcome in outcomes.items() if isinstance(outcome, int)}
        self._done |= self._with_form("detached") & outcomes.keys()
        self._notices = self._with_form("on_compensated")
        self._mails = self._with_form(*MAILS)

    def expected_children(self):
        for child in self._children:
            expected = self._steps.get(child.saga.parent_step)
            if expected and isinstance(expected.statement, Child):
                yield child, expected.statement.program, expected.value

    def check(self, *, has_faults):
        yield from self._check_effects()
        yield from self._check_commit() if self._is_committed else self._check_rollback()
        yield from self._check_order()
        yield from self._check_cancellation()
        yield from self._check_stamps()
        yield from self._check_savepoints()

        for position, row in enumerate(self._rows):
            if row.kind == "told":
                yield from self._check_no_effect_left(row, position)
                yield from self._check_exception(row)

        is_repaired = self._with_row("fix") or "resolve_launch" in self._record.events
        if self._is_committed and self._reference.faults and not is_repaired:
            yield "fault-ignored", f"it committed despite {sorted(self._reference.faults)}"

        excused = self._reference.run_errors | ({"FUNCTION_SILENT"} if has_faults else set())
        if "cancel" in self._record.events and ("terminate" in self._record.events or self._has_delayed_call()):
            excused.add(
                "FUNCTION_RAISED"
            )  # A parked or delayed call lets the listener end past the point of no return.
        for reason in sorted(self._record.run_errors & RUN_ERRORS - excused):
            yield "failed-run", f"a run failed with {reason}"

    def _has_delayed_call(self):
        """Whether a call beside the listener was retried, or waited before its attempt."""
        calls = [intent for intent in self._saga.intents if intent.step in self._reference.cancellable]
        return any(len(call.attempts) != 1 for call in calls)

    def _with_form(self, *forms):
        return {name for name, expected in self._steps.items() if expected.statement.form in forms}

    def _with_row(self, kind, end=None):
        return {row.step for row in self._rows[:end] if row.kind == kind}

    def _check_no_effect_left(self, told, position):
        """S3. A step with `compensation=False` is the exception."""
        if told.step in self._done - self._mails - self._with_row("undo", position):
            yield "told-too-early", f"the function saw {told.step} as {told.detail}, but it was not undone"

        for child in (child.saga for child in self._children if child.saga.parent_step == told.step):
            rows = self._rows_by_saga.get(child.saga_id, ())
            if any(row.kind == "undo" and row.time_s > told.time_s for row in rows):
                yield "told-too-early", f"the function saw {told.step} as {told.detail} during that child's rollback"

    def _check_savepoints(self):
        for position, row in enumerate(self._rows):
            if row.kind == "do" and row.step in self._steps:
                discarded = self._steps[row.step].after_undo_of & self._done
                if left := discarded - self._with_row("undo", position):
                    yield "half-a-block", f"{row.step} ran before {sorted(left)} were undone"

        has_returned = self._is_committed and "resolve_launch" not in self._record.events
        if has_returned and (left := (self._reference.discarded.keys() & self._done) - self._undone):
            yield "half-a-block", f"it committed with the effects of {sorted(left)}"

    def _check_exception(self, told):
        call = self._reference.calls.get(told.step)
        if call is None or call.form not in TRIES or told.detail == "compensated":
            return
        may_be_given_up = told.step in self._reference.failing | self._record.skipped
        if not {"StepRejected": call.is_rejected, "StepGivenUp": may_be_given_up}.get(told.detail):
            yield "wrong-exception", f"{told.step} raised {told.detail}"

    def _check_stamps(self):
        """The SDK's check of the history shows that each run gets the same values."""
        for row in (row for row in self._rows if row.kind == "stamp"):
            earliest_s = self._family.started_s + self._reference.stamps.get(row.step, 0)
            if not earliest_s - CLOCK_ERROR_S <= row.detail <= row.time_s + CLOCK_ERROR_S:
                yield "wrong-stamp", f"now() was {row.detail} at {row.step}, outside {earliest_s} to {row.time_s}"

        # Edited code may take another branch, and publish that branch's status with its failure.
        is_edited = "HISTORY_MISMATCH" in self._reference.run_errors and "" in self._reference.statuses
        has_returned = self._is_committed and "resolve_launch" not in self._record.events
        if has_returned and not is_edited and self._saga.status not in self._reference.statuses:
            yield "wrong-stamp", f"its status is {self._saga.status!r}, not one of {sorted(self._reference.statuses)}"
        if self._saga.status and self._saga.labels.get("stamp") != self._saga.status:
            yield "wrong-stamp", f"its labels {dict(self._saga.labels)} lack its status {self._saga.status!r}"
        if self._is_committed and self._saga.status_json:
            yield "wrong-stamp", f"it has committed, but still shows the typed status {self._saga.status_json}"

    def _check_effects(self):
        for row in (row for row in self._rows if row.kind == "do"):
            expected = self._steps.get(row.step)
            if expected is None or expected.value != row.detail:
                yield "wrong-effect", f"{row.step} ran with {row.detail}, but the program has {expected}"
            elif row.time_s < self._family.started_s + expected.slept_s:
                yield "wrong-effect", f"{row.step} did not wait for {expected.slept_s} s"

        commits = Counter(child.saga.parent_step for child in self._children if not child.saga.HasField("failure"))
        yield from (("duplicated", f"{step} has two children") for step, count in commits.items() if count > 1)

        required = {earlier for name in self._done & self._steps.keys() for earlier in self._steps[name].after}
        if outcome_of(self._saga) in (self._reference.output, "GIVEN_UP", "SCRIPTED", "SIGNAL_TIMED_OUT", RETURNED):
            required |= self._reference.required
        if self._is_committed:
            required -= self._notices
        else:
            required |= self._notices & {NOTICE}
        if lost := required - self._done:
            yield "effect-lost", f"it went on without {sorted(lost)}"

    def _check_commit(self):
        events = self._record.events
        output = outcome_of(self._saga)
        if output != self._reference.output and not (output == OPERATOR_OUTPUT and "resolve_launch" in events):
            yield (
                "wrong-outcome",
                f"it returned {output} instead of {self._reference.output or self._reference.reasons}",
            )

        unwanted = self._with_row("unwanted") | self._reference.failed | self._reference.discarded.keys()
        if rolled_back := (self._undone - (unwanted & self._done)) | (self._done & self._notices):
            yield "effect-lost", f"it committed, but ran the rollback of {sorted(rolled_back)}"
        if left := (self._reference.failed & self._done) - self._mails - self._undone:
            yield "effect-left", f"it committed with the effects of the failed steps {sorted(left)}"

        if "abort_accepted" in events:
            yield "abort-ignored", "it committed after an accepted abort"
        steps_at_abort = self._record.steps_at_abort
        if steps_at_abort is not None and not steps_at_abort & self._done & self._with_form("pivot"):
            yield "abort-ignored", "an abort waited for a pivot that was rejected, and the saga went on"

    def _check_cancellation(self):
        steps_at_cancel = self._record.steps_at_cancel
        charges = self._done & self._reference.cancellable & self._with_form("pivot", "retriable")
        if steps_at_cancel is not None and (late := charges - steps_at_cancel):
            yield "cancel-ignored", f"{sorted(late)} began after a cancellation had been acknowledged"

    def _check_rollback(self):
        if not self._has_cause():
            yield "wrong-outcome", f"it rolled back with {self._saga.failure.reason}: {self._saga.failure.message}"

        vouched = _vouched(self._saga, self._rows_by_saga)
        if vouched != set(self._saga.undone_steps):
            yield "wrong-vouching", f"it shows {self._saga.undone_steps}, and its function named {sorted(vouched)}"
        is_own_decision = vouched and self._saga.failure.reason == RETURNED
        if "abort_refused" in self._record.events and self._saga.function and not is_own_decision:
            yield "abort-ignored", "it rolled back after an abort was too late"
        if unbalanced := (self._done - self._notices - self._mails - vouched) ^ self._undone:
            yield "effect-left", f"{sorted(unbalanced)} were not both done and undone"

    def _check_order(self):
        unwanted = self._with_row("unwanted") | self._reference.discarded.keys()
        rollback = [row for row in self._rows if row.kind == "undo" or row.step in self._notices]
        for first, second in itertools.combinations(rollback, 2):
            is_overridden = "force" in self._record.events or BY_HAND in (first.ticket, second.ticket)
            is_overridden |= has_flaw(second.step, "stuck")  # S5: the default policy passes a parked compensation.
            is_overridden |= self._may_pass_parked_action(second.step)
            # `compensate` keeps the order only among the steps of one name, and a savepoint among its own.
            series = self._reference.series.get(first.step) or self._reference.discarded.get(first.step, ())
            is_overridden |= first.step in unwanted and second.step not in series

            is_earlier = second.step in self._steps and first.step in self._steps[second.step].after
            if second.kind == "undo" and (first.kind == "do" or (is_earlier and not is_overridden)):
                yield "wrong-order", f"the rollback reached {first.step} before {second.step}"

    def _may_pass_parked_action(self, step):
        """S5. The default policy does not wait for an action that is parked during the rollback."""
        if self._is_committed or self._saga.definition_name == "locked":
            return False
        failed_us = self._saga.failure.failure_time.ToMicroseconds()
        letters = [each for each in self._saga.dead_letters if (each.step, each.direction) == (step, DIRECTION_ACTION)]
        return any(letter.close_time.ToMicroseconds() > failed_us for letter in letters)

    def _has_cause(self):
        failure = self._saga.failure
        if failure.reason in self._reference.reasons or failure.step in self._reference.failing:
            return True

        parent = self._family.records.get(self._saga.parent_saga_id)
        age_s = (failure.failure_time.ToMicroseconds() - self._saga.create_time.ToMicroseconds()) / 1e6
        causes = {
            "ABORTED": self._record.events & ABORTS or (parent and parent.saga.HasField("failure")),
            "ORDER_CANCELLED": self._record.steps_at_cancel is not None,
            "TERMINATED": "terminate" in self._record.events,
            "TIMED_OUT": self._saga.definition_name == "short" and age_s >= SHORT_TIMEOUT_S,
        }

        # If the barrier's lookup confirms a resolution, the step fails with the error of its last attempt.
        for reason in ("RESOLVED_DID_NOT_HAPPEN", "UNAVAILABLE", "DEADLINE_EXCEEDED"):
            causes[reason] = failure.step in self._record.skipped
        return bool(causes.get(failure.reason))

"""The oracle's rules between a saga, its children and its dead letter handler, from docs/reference/definitions.md.

Each relative is first judged as a saga of its own, which proves its state from its rows. Its parent may then rely on
that state.

The oracle finds the relatives by deriving their ids from the saga's id. A committed child counts as one row of its
parent's step, at the time of the child's last change. That row is an effect, or an undo if the child is a compensation.
So the rules on effects and order also hold across generations. These rules are added:

* `doubt-lost`: a child is `unproven`, and its parent is not.
* `notice-missing`, `wrong-notice`: a dead letter did not have exactly one true notice.
* `unknown-saga`: a saga that nobody should have started made a call.
"""

import math

from tests.support.generated.evidence import BY_HAND, Row, live_tickets
from tests.support.generated.scenario import HANDLER, call_of


class Relatives:
    """The relatives of one saga. `oracles` has the `Oracle` of each, by its id."""

    def __init__(self, evidence, oracles, causes):
        self._evidence = evidence
        self._saga = evidence.saga
        self._oracles = oracles
        self._causes = causes
        calls = [(*call_of(label), relative) for label, relative in evidence.relatives.items()]
        self._children = [(name, role, child) for name, role, child in sorted(calls, key=lambda c: c[1]) if name]
        self._awaited = [(name, role, child) for name, role, child in self._children if not self._is_detached(name)]

    def _is_detached(self, name):
        return self._saga.step(name).detached

    @property
    def needed_operator(self):
        return any(each.letters for *_, child in self._awaited for each in child.family())

    @property
    def is_any_unproven(self):
        return any(child.summary.unproven for *_, child in self._awaited)

    def was_refused(self, letter):
        """Only a child that rolled back opens a `REFUSED` dead letter in its parent."""
        children = self._evidence.started_by(letter.step, letter.direction)
        return letter.reason == "REFUSED" and any(not child.committed for child in children)

    def work_of(self, name):
        """Return the `locks.Work` of each child that a step or its compensation awaits."""
        return [self._oracles[child.saga_id].work() for step, _, child in self._awaited if step == name]

    def last_effects_s(self):
        return [self._oracles[child.saga_id].last_effect_s() for *_, child in self._children]

    def as_rows(self, own_rows):
        """Describe the children as rows of their steps.

        A committed child is a "do" or an "undo", and an action's other end is "rolled back". These have the time of
        the child's last change. "do began" and "undo began" have the time of its first call. A ticket is a child's id.
        """
        rows = []
        for name, role, child in self._children:
            oracle = self._oracles[child.saga_id]
            kind = "do" if role == "action" else "undo"
            began_s = min((row.time_s for row in oracle.calls()), default=math.inf)
            row = Row("", self._evidence.saga_id, name, f"{kind} began", child.saga_id, "", began_s)
            rows.append(row)

            if self._is_detached(name):
                rows.append(row._replace(kind="do", time_s=-math.inf))
            elif role == "action":
                rows.append(
                    row._replace(kind="do" if child.committed else "rolled back", time_s=oracle.last_change_s())
                )
            elif child.committed:
                live = live_tickets([each for each in (*own_rows, *rows) if each.step == name])
                rows.append(row._replace(kind="undo", ticket=next(iter(live), ""), time_s=oracle.last_change_s()))
        return sorted(rows, key=lambda row: row.time_s)

    def check(self, rows):
        """`rows` has the rows of each step, including those of `as_rows`."""
        for name, role, child in self._children:
            yield from self._check_start(name, role, child, rows)
            yield from self._check_input(name, role, child, rows)
        for name, role, child in self._awaited:
            yield from self._check_doubt(name, child)
            if role == "action":
                yield from self._check_abort(name, child)
        yield from self._check_rejections()
        yield from self._check_notices()

    def _check_start(self, name, role, child, rows):
        """A call starts one child, and another only after an operator retried it. An undo needs a rollback."""
        evidence = self._evidence
        letters = [each for each in evidence.letters.values() if (each.step, each.direction) == (name, role)]
        if len(evidence.started_by(name, role)) > 1 + len(letters):
            yield "duplicated", f"step {name} started {child.saga_id} and another child, without a dead letter"
        if role == "compensation" and (evidence.committed or not any(row.kind == "do" for row in rows[name])):
            yield "undo-without-effect", f"{child.saga_id} started, but step {name} had nothing to undo"

    def _check_input(self, name, role, child, rows):
        """A child's input names its step or item, or has the ticket that it reads or undoes."""
        step = self._saga.step(name)
        source = name if role == "compensation" and step.form != "undo_only" else role == "action" and step.reads
        for row in self._oracles[child.saga_id].calls():
            if row.kind != "do" or row.detail == BY_HAND or child.saga.step(row.step).reads != "input":
                continue
            tickets = [each.ticket for each in rows[source] if each.kind == "do"] if source else [name]
            is_read = source and self._saga.step(source).form not in ("step", "undo_only")  # it may have no effect
            if row.detail not in tickets and not (is_read or (role == "action" and source and not tickets)):
                yield "wrong-request", f"{child.saga_id} got the input {row.detail!r}"

    def _check_doubt(self, name, child):
        """A child's `on_compensated` steps run after its end, so their doubt comes too late for the parent."""
        has_late_steps = not child.committed and any(step.form == "on_compensated" for step in child.saga.steps)
        is_reported = not has_late_steps and f"resolve:{name}" not in self._evidence.accepted
        if is_reported and child.summary.unproven and not self._evidence.summary.unproven:
            yield "doubt-lost", f"{child.saga_id} is unproven, but its parent is not"

    def _check_abort(self, name, child):
        """A child that its parent no longer wants begins no further step, unless it is past its point of no return."""
        evidence = self._evidence
        if evidence.committed or "terminate" in evidence.accepted or self._saga.step(name).form == "on_compensated":
            return

        calls = [row for row in self._oracles[child.saga_id].calls() if row.detail == "action 1"]
        for step in (each for each in child.saga.steps if each.form != "on_compensated"):
            began_s = min((row.time_s for row in calls if row.step in step.names), default=-math.inf)
            if began_s > evidence.summary.failed_at_s + self._causes.longest_abort_s(step):
                yield "abort-ignored", f"{child.saga_id} began step {step.name} after its parent had failed"
            if step.form in ("pivot", "retriable"):
                return

    def _check_rejections(self):
        """A step fails only if its child rolled back, and the saga then has the child's reason."""
        evidence = self._evidence
        summary = self._evidence.summary
        for name in filter(None, (summary.failure_step, *summary.failed_steps)):
            step = self._saga.step(name)
            if not step.child or not evidence.accepted.isdisjoint({"terminate", f"waive:{step.reads}"}):
                continue

            reasons = [c.summary.failure_reason for c in evidence.started_by(name, "action") if not c.committed]
            if step.detached or not reasons:
                yield "failed-without-cause", f"step {name} failed, but it has no child that rolled back"
            elif name == summary.failure_step and summary.failure_reason not in reasons:
                yield "false-reply", f"the failure is {summary.failure_reason}, but the child's is {reasons[0]}"

    def _check_notices(self):
        """Each dead letter has one handler's saga, all of whose calls describe that letter."""
        evidence = self._evidence
        handlers = evidence.started_by("", "notice")
        notified = []
        if self._saga.handler and len(handlers) < len(evidence.letters):
            yield "notice-missing", f"{len(evidence.letters)} dead letters started {len(handlers)} handlers"

        for handler in handlers:
            calls = self._oracles[handler.saga_id].calls()
            notices = {(row.ticket, row.detail) for row in calls if (row.step, row.kind) == (HANDLER, "notice")}
            notified += [letter_id for letter_id, _ in notices]
            for letter_id, text in sorted(notices):
                if len(notices) > 1 or not self._is_true(letter_id, text):
                    yield "wrong-notice", f"{handler.saga_id} was told {text!r} of dead letter {letter_id}"

        if len(set(notified)) < len(notified):
            yield "wrong-notice", "two handlers were told of the same dead letter"

    def _is_true(self, letter_id, text):
        evidence = self._evidence
        if (letter := evidence.letters.get(letter_id)) is None:
            return evidence.summary.purged
        direction = letter.direction.upper() if letter.step else ""
        return text == f"{evidence.saga_id} {letter.step} {direction} {letter.reason}"

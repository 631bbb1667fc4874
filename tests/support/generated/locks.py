"""The oracle's rules between sagas that share a lock (S14).

A saga's *work* is the rows of its steps and of the children that it awaits. It leaves out what runs without the locks:
`on_compensated` steps, detached children, handlers, and the `undo_only` compensations of a saga that ran no other step.
A lock is no fence, so a row that a delayed request may have written shows only that the work had begun.

Two rules read only that work, and the times at which clients sent their starts and got replies:

* `locks-overlap`: two sagas that share a lock worked at the same time.
* `lock-out-of-order`: a saga worked before one whose start had been acknowledged before its own was sent.

A restore that loses writes repeats work, so these two rules judge the time before it and the time after it separately.
The other rules also read the times that `GetSaga` reported:

* `ran-without-locks`: a saga did work, although it never got its locks.
* `lock-timeout-early`, `lock-timeout-without-rival`: `LOCK_TIMED_OUT` came before its time, or behind no other saga.
* `lock-timeout-late`, `lock-granted-late`: a saga waited beyond its `lock_timeout`, or although its locks were free.
"""

import math
from collections import Counter
from itertools import pairwise, permutations
from typing import NamedTuple

from tests.support.generated.causes import SLACK_S

LOCK_TIMED_OUT = "LOCK_TIMED_OUT"
DEFAULT_TIMEOUT_S = 3_600
ROUNDING_S = 0.002


class Work(NamedTuple):
    """The times of a saga's rows. `prompt_s` has those that cannot come from a delayed request."""

    all_s: list[float]
    prompt_s: list[float]

    @classmethod
    def joined(cls, works):
        all_s = [time_s for work in works for time_s in work.all_s]
        prompt_s = [time_s for work in works for time_s in work.prompt_s]
        return cls(all_s, prompt_s)

    def between(self, begin_s, end_s):
        all_s = [time_s for time_s in self.all_s if begin_s <= time_s < end_s]
        prompt_s = [time_s for time_s in self.prompt_s if begin_s <= time_s < end_s]
        return Work(all_s, prompt_s)

    def begins_before_end_of(self, other):
        return min(self.all_s, default=math.inf) < max(other.prompt_s, default=-math.inf)


class Contender:
    """A saga with locks that has ended. `sent_s` is when its client began, or that of a child's first ancestor."""

    def __init__(self, evidence, work, causes, sent_s):
        self.evidence = evidence
        self.work = work
        self.causes = causes
        self.sent_s = sent_s
        self.saga_id = evidence.saga_id
        self.summary = evidence.summary

    def shares_lock_with(self, other):
        return other is not self and not self.evidence.saga.locks.isdisjoint(other.evidence.saga.locks)

    def precedes(self, other):
        """Whether this saga's start was acknowledged before the other's was sent."""
        return self.evidence.acknowledged_s < other.sent_s

    @property
    def timeout_s(self):
        saga = self.evidence.saga
        if saga.lock_timeout_s is not None:
            return saga.lock_timeout_s
        return saga.timeout_s or DEFAULT_TIMEOUT_S

    @property
    def never_got_locks(self):
        """A purged saga may no longer show its grant."""
        return self.summary.locked_at_s is None and not self.summary.purged

    @property
    def left_queues_s(self):
        """A waiter leaves when its rollback begins, and a holder when it ends."""
        return self.summary.failed_at_s if self.never_got_locks else self.summary.ended_at_s


def check_locks(contenders):
    """Yield (rule, saga id, message)."""
    restores_s = {one.evidence.pause.stopped_s for one in contenders if one.evidence.pause and one.causes.loses_writes}
    periods = list(pairwise((-math.inf, *sorted(restores_s), math.inf)))
    for first, second in permutations(contenders, 2):
        for period in periods if first.shares_lock_with(second) else ():
            yield from _check_turns(first, second, period)
    for contender in contenders:
        rivals = [other for other in contenders if contender.shares_lock_with(other)]
        for rule, message in (*_check_refusal(contender, rivals), *_check_wait(contender, rivals)):
            yield rule, contender.saga_id, message


def _check_turns(first, second, period):
    first_work = first.work.between(*period)
    second_work = second.work.between(*period)
    if not second_work.begins_before_end_of(first_work):
        return
    if first_work.begins_before_end_of(second_work):
        if first.saga_id < second.saga_id:  # each pair comes twice
            yield "locks-overlap", second.saga_id, f"it worked at the same time as {first.saga_id}"
    elif first.precedes(second):
        yield "lock-out-of-order", second.saga_id, f"it worked before {first.saga_id}, which had started earlier"


def _check_refusal(waiter, rivals):
    summary = waiter.summary
    is_refused = _is_refused(summary)
    if waiter.work.all_s and (is_refused or waiter.never_got_locks):
        yield "ran-without-locks", f"it made a call at {min(waiter.work.all_s):.3f} s"
    if not is_refused:
        return

    due_s = waiter.timeout_s + _paused_s(waiter.evidence.pause)
    if summary.failure_s < due_s - ROUNDING_S and not waiter.causes.can_turn_clock_back:
        yield "lock-timeout-early", f"it waited {summary.failure_s} s instead of {due_s:.3f} s"

    ahead = [rival for rival in rivals if summary.blocker_id in ("", rival.saga_id) and not waiter.precedes(rival)]
    if not waiter.causes.can_turn_clock_back:
        ahead = [rival for rival in ahead if rival.left_queues_s >= summary.failed_at_s - ROUNDING_S]
    if not ahead:
        yield "lock-timeout-without-rival", f"saga {summary.blocker_id!r} was not ahead of it in any queue"


def _check_wait(waiter, rivals):
    """Holds have no effect on either bound."""
    summary = waiter.summary
    if summary.purged or waiter.causes.can_delay_locks:
        return

    waited_s = _waited_s(summary)
    if waited_s > waiter.timeout_s + SLACK_S:
        yield "lock-timeout-late", f"it waited {waited_s:.3f} s, and its lock_timeout is {waiter.timeout_s} s"

    end_s = summary.created_at_s + waited_s
    left_s = [rival.left_queues_s for rival in rivals if rival.summary.created_at_s <= summary.created_at_s]
    free_s = max([summary.created_at_s, *left_s])
    if end_s > free_s + SLACK_S:
        yield "lock-granted-late", f"it waited until {end_s:.3f} s, and its locks were free at {free_s:.3f} s"


def _is_refused(summary):
    """A parent has the reason of its child, but with a step."""
    return summary.failure_reason == LOCK_TIMED_OUT and not summary.failure_step


def _paused_s(pause):
    """Return how long a restore stopped a waiter's timer, at least."""
    if pause is None or pause.failure_reason:
        return 0
    return pause.released_s - pause.stopped_s


def _waited_s(summary):
    end_s = summary.failed_at_s if summary.locked_at_s is None else summary.locked_at_s
    return end_s - summary.created_at_s


WAITER_COUNTS = (
    *("waited", "granted", "refused_at_once", "timed_out", "several_locks", "list", "name_only", "other_definition"),
    *("abort", "terminate", "run_now", "start", "hold", "wide_hold", "signal"),
    *("restore", "lost_writes", "crash", "retention"),
    *("awaited_child", "detached_child", "full_node", "slots", "behind_rollback", "behind_dead_letter"),
)


def count_waiters(scenario, evidences):
    """Count the sagas that waited for a lock, by what else they met. This shows which combinations a run has tried."""
    counts = Counter(dict.fromkeys(WAITER_COUNTS, 0))
    family = [member for root in evidences for member in root.family() if member.summary and member.saga.locks]
    detached_ids = {child.saga_id for root in evidences for child in _detached_children(root)}

    for waiter in family:
        summary = waiter.summary
        if summary.purged or not (_waited_s(summary) > 0 or _is_refused(summary)):
            continue

        rivals = [other for other in family if other is not waiter and other.saga.locks & waiter.saga.locks]
        met = _met_by(waiter, rivals, scenario)
        met["detached_child"] = waiter.saga_id in detached_ids
        met["awaited_child"] = waiter.is_relative and waiter.saga_id not in detached_ids
        counts.update(name for name, has_met in met.items() if has_met)
    return counts


def _detached_children(root):
    for parent in root.family():
        for step in parent.saga.steps:
            for name in step.names if step.detached else ():
                yield from parent.started_by(name, "action")


def _met_by(waiter, rivals, scenario):
    saga = waiter.saga
    summary = waiter.summary
    waited_s = _waited_s(summary)
    end_s = summary.created_at_s + waited_s

    holders = [rival for rival in rivals if rival.summary.locked_at_s is not None]
    ahead = [rival for rival in holders if rival.summary.locked_at_s <= end_s]
    ahead = [rival for rival in ahead if rival.summary.ended_at_s > summary.created_at_s]
    incidents = {incident.kind for incident in scenario.incidents if incident.at_s < end_s}
    signals_s = [step.signal_s for step in saga.steps if step.form == "wait_for" and step.signal_s is not None]

    return {
        "waited": True,
        "granted": summary.locked_at_s is not None,
        "refused_at_once": _is_refused(summary) and saga.lock_timeout_s == 0,
        "timed_out": _is_refused(summary) and saga.lock_timeout_s != 0,
        "several_locks": len(saga.locks) > 1,
        "list": saga.lock_list,
        "name_only": saga.locks_name,
        "other_definition": any(rival.saga.name != saga.name for rival in ahead),
        **{command.kind: True for command in saga.commands if command.at_s <= waited_s},
        "signal": any(signal_s < waited_s for signal_s in signals_s),
        "wide_hold": "hold" in incidents,
        "restore": waiter.pause and waiter.pause.stopped_s < end_s,
        "lost_writes": waiter.pause and any(incident.lost_s for incident in scenario.incidents),
        "crash": incidents & {"crash", "crash_leaving_calls"},
        "retention": waiter.purged_s or any(rival.purged_s for rival in ahead),
        "full_node": scenario.capacity,
        "slots": scenario.has_limits,
        "behind_rollback": any(not rival.committed for rival in ahead),
        "behind_dead_letter": any(rival.letters for rival in ahead),
    }

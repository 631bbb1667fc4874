"""Decides from a scenario alone which setbacks the documentation permits. Any other setback is a violation."""

import math

from tests.support.generated.scenario import EXACT_GUARDS, LONG_TIMEOUT_S, NEVER, PIECE_S, UNGUARDED

INTERRUPTIONS = ("crash", "ledger_outage", "lose_write_reply", "processes", "restore", "clock_correction")
"""Prefixes of the incidents that can leave a call in flight without an outcome. "processes" is the chaos test."""
LOCAL_KINDS = ("down", "hung", "redeploy", "upgrade_before_call", "rollout", "sigterm")
SLACK_S = 12
"""Two sweeps of a rehearsal's coordinator, and some network latency."""
TAKEOVER_S = 25
REAL_STALL_S = 30
SHORT_BUDGET_S = 3


class Causes:
    """The causes of setbacks that exist for one saga. `is_paused`: a restore paused it, which stops its timers.

    A step whose action is a child can always fail here. `relatives.py` demands a child that rolled back.
    """

    def __init__(self, saga, scenario, *, is_paused=False, is_relative=False):
        self._saga = saga
        self._scenario = scenario
        self._is_paused = is_paused
        self._is_relative = is_relative
        self._kinds = {incident.kind for incident in scenario.incidents}
        self.is_interrupted = any(kind.startswith(INTERRUPTIONS) for kind in self._kinds)
        self._is_real = "processes" in self._kinds

    def is_exact(self, step):
        """Whether every instance that may get a call of the step has a barrier. Two services cannot share one."""
        is_split = step.undo_child and not step.child
        return step.guard in EXACT_GUARDS and not (self._meets_old_instance(step) or is_split)

    def _meets_old_instance(self, step):
        return step.guard == "rolling" and "rollout" in self._kinds

    @property
    def can_repeat_requests(self):
        """Whether a client can resend a request that has taken effect."""
        return self.is_interrupted or "lose_api_replies" in self._kinds

    @property
    def can_purge(self):
        return self._scenario.retention_s is not None

    @property
    def loses_writes(self):
        return any(each.lost_s for each in self._scenario.incidents)

    def can_misjudge_window(self, step):
        """Whether a restart with an earlier clock can hide the age of the step's key."""
        return bool(step.window_s) and "clock_correction" in self._kinds

    @property
    def can_shorten_timers(self):
        return any(kind.startswith("clock") for kind in self._kinds)

    @property
    def can_turn_clock_back(self):
        return "clock_correction" in self._kinds

    @property
    def can_delay_locks(self):
        """Whether a grant or the end of a wait for locks can be late, or seem so."""
        return bool(self.is_interrupted or self.can_shorten_timers or self._scenario.capacity)

    def can_detach_handler(self, step):
        """Whether a handler can run without noticing that its call has ended, so that it cannot stop in time."""
        return "crash_leaving_calls" in self._kinds or any(fault.kind in ("late", "duplicate") for fault in step.faults)

    def _outlasts_timeout(self, step):
        return step.has_pieces and step.polls * PIECE_S + 0.1 >= (step.timeout_s or LONG_TIMEOUT_S)

    def _pauses_midway(self, step):
        """Whether an attempt of a long step can end after a part of its work, without a fault of its own."""
        is_put_off = step.behavior == "try_later"
        return self._outlasts_timeout(step) or (step.has_pieces and (is_put_off or self._hits(step, "sigterm")))

    def can_miss_signal(self, step):
        """A child gets its signals only after its operator has found it."""
        return self._is_relative or step.signal_s is None or step.signal_s + self._stall_s() >= step.wait_s

    def can_fail(self, step):
        """Whether the step's action can end without a success."""
        if step.is_timer:
            return bool(step.behavior or (step.reads and self.can_time_out()))
        if step.form == "wait_for":
            return step.behavior == "decline" or self.can_miss_signal(step)
        if step.form == "effect":
            return bool(step.behavior or step.caller) or self.stops_client or self.can_expire(step)
        always_fails = step.polls == NEVER or (step.has_pieces and (step.behavior, step.attempts) == ("fail", "all"))
        if step.child or step.behavior in ("reject", "decline") or always_fails or self._hits(step, "hung"):
            return True

        faults = [fault for fault in step.faults if fault.direction == "action" and fault.kind != "duplicate"]
        if step.codes == "added" and any(fault.kind == "data_loss" for fault in faults):
            return True
        if step.best_effort and (self._hits(step, "down") or self._scenario.capacity):
            return True
        if step.form == "poll" and step.wait_s <= step.polls:
            return True

        lost = max((fault.count for fault in faults), default=0) + (step.behavior == "fail") + (step.codes == "removed")
        lost += self._restart_count(step) + (step.behavior == "hang")
        only_reads = step.form in ("read_only", "poll") and not step.waives_compensation
        is_sent_once = step.at_most_once or (step.guard in UNGUARDED and not only_reads)
        lost += is_sent_once and self._pauses_midway(step)  # Any other step resumes at no cost.
        has_one_chance = is_sent_once or step.window_s or step.conflicts or self._outlives_service_window(step)
        has_small_budget = step.retry or step.form == "poll"
        return (
            lost > 3
            or bool(lost and (has_one_chance or has_small_budget))
            or bool(self.is_interrupted and has_one_chance)
        )

    def _outlives_service_window(self, step):
        """The "upgraded" service declares an idempotency window of one day, which only a clock step can end."""
        ahead_s = sum(each.amount_s for each in self._scenario.incidents if each.kind == "clock_step")
        return step.guard == "upgraded" and ahead_s >= 86_400

    def can_expire(self, step):
        """Whether an effect's timeout can end while its client waits for the coordinator."""
        return step.form == "effect" and self._stall_s(for_client=True) >= (step.timeout_s or self._saga.idle_timeout_s)

    def can_miss_report(self, step):
        """Whether an effect that ran in time can lack its report. An outage only delays the report."""
        return bool(step.behavior or step.caller) or self.stops_client or self._is_real

    def can_be_unknown(self, step):
        """Whether any call of the step can lack a definite outcome."""
        behaviors = {step.behavior, step.undo_behavior}
        if step.form == "effect" and self.can_fail(step):
            return True
        if step.has_pieces and (step.behavior not in ("", "abort") or self._pauses_midway(step)):
            return True  # After a checkpoint, even a refusal is unknown.
        return bool(step.faults or "fail" in behaviors or step.codes == "removed" or self.can_lose(step))

    def can_lose(self, step):
        """Whether the coordinator can be left in doubt about a call that its participant never saw."""
        terminates = any(command.kind == "terminate" for command in self._saga.commands)
        is_cut_off = self.is_interrupted or self._hits(step, "hung") or self._restart_count(step)
        return bool(step.faults or is_cut_off or terminates or self._saga.timeout_s)

    def can_hide(self, step):
        """Whether nobody who can still speak knows that a step never began."""
        if step.form != "effect":
            return self.can_lose(step)
        return any(run.interrupt in ("kill", "in_effect") for run in self._saga.runs) or self._stall_s() > 1

    def can_stall_undo(self, step):
        """Whether a call of the step can stay unsent for its whole budget, which lets older compensations pass."""
        is_refused = step.undo_behavior == "try_later" or any(fault.kind == "refuse" for fault in step.faults)
        is_unreachable = (
            self._hits(step, "down") or self._hits(step, "hung") or self._scenario.capacity or self._is_real
        )
        return self._saga.policy != "HALT" and bool(is_refused or is_unreachable)

    def longest_undo_wait_s(self, step):
        """L2: another participant's outage delays a compensation by about one budget. Other cases have no bound."""
        saga = self._saga
        incidents = self._scenario.incidents
        if self._is_relative or saga.has_relatives or saga.cancels:
            return math.inf
        if self._kinds != {"down"} or self._hits(step, "down") or saga.runs or saga.commands or saga.policy == "HALT":
            return math.inf
        is_plain = not any(each.faults or each.behavior or each.undo_behavior or each.lookup for each in saga.steps)
        budgets = {each.undo_retry for each in saga.steps if each.form == "step"}
        is_alone = len(incidents) == len(self._scenario.sagas) == 1 and not self._scenario.capacity
        return SHORT_BUDGET_S + 2 * SLACK_S if is_plain and is_alone and budgets == {"short"} else math.inf

    def longest_abort_s(self, step):
        """Return how long after this saga's failure the first call of a child's step can still arrive."""
        is_delayed = step.faults or self._hits(step, "down") or self._hits(step, "hung") or self._scenario.capacity
        return math.inf if is_delayed or self.can_shorten_timers else self._stall_s() + 1

    def can_park(self, step):
        """Whether any call of the step can need an operator."""
        if step.is_timer:
            return step.form == "sleep" and self.can_fail(step)
        if step.has_pieces and (step.undo == "ticket" or step.on_unknown == "PARK"):
            return True  # A rollback stops the step, which then has no outcome and no response.
        is_refused = step.undo_behavior == "reject" or self._meets_old_instance(step)  # its action may have no row
        is_refused = (
            is_refused or bool(step.window_s) or self._outlives_service_window(step)
        )  # its key may be forgotten
        return self.can_fail(step) or self.can_be_unknown(step) or is_refused or step.defers_undo

    @property
    def stops_client(self):
        """Whether a run of a client-driven saga can end or be replaced while one of its steps is under way."""
        saga = self._saga
        return (
            len(saga.runs) > 1 or any(run.interrupt for run in saga.runs) or any(each.parallel for each in saga.steps)
        )

    def can_go_idle(self):
        return any(run.interrupt or run.ending == "detach" for run in self._saga.runs)

    def can_miss_client(self):
        """Whether a restored saga can wait for its client until one of its timeouts."""
        has_left = self.loses_writes or self._saga.wait_timeout_s or any(run.attach for run in self._saga.runs)
        return bool(has_left or self.can_go_idle() or self.can_time_out())

    def can_time_out(self):
        return self._longest_s() >= (self._saga.timeout_s or 3_600)

    def _longest_s(self):
        """Return an upper bound on the saga's duration if no operator is needed."""
        saga = self._saga
        total_s = self._stall_s() + 1
        for step in saga.steps:
            total_s += self._step_s(step) * max(1, len(step.names))
        if self._scenario.capacity:
            total_s = (total_s + SLACK_S) * sum(each.copies for each in self._scenario.sagas) + self._others_s()
        return total_s + sum(run.delay_s + saga.idle_timeout_s * self.can_go_idle() for run in saga.runs)

    def _step_s(self, step):
        if step.child:
            lock_wait_s = 3_600 if step.child.locks else 0  # a saga's own wait does not count
            return lock_wait_s + Causes(step.child, self._scenario, is_relative=True)._longest_s()
        if step.form in ("wait_for", "poll", "sleep") and not step.faults and not step.behavior:
            wait_s = max(0, step.wait_s) + SLACK_S
        elif step.best_effort and step.retry == "short" and not step.lookup:
            return SHORT_BUDGET_S + (step.timeout_s or 5) + 2 * SLACK_S  # however long the outage lasts
        else:
            wait_s = 3_600 if step.faults or step.behavior or step.codes or self.can_fail(step) else 1
            wait_s += step.polls * (PIECE_S + 2 * self._outlasts_timeout(step)) if step.has_pieces else 0
            wait_s += SLACK_S * self._hits(step, "sigterm") + 3_600 * (step.is_long and self._scenario.has_limits)

        outages = [each for each in self._scenario.incidents if each.participant == step.participant]
        return wait_s + sum(2 * each.duration_s + SLACK_S for each in outages)

    def _others_s(self):
        """On a full node, a saga also waits for the others."""
        return 3_600 * (len(self._scenario.sagas) > 1 or self._is_relative or self._saga.has_relatives)

    def _stall_s(self, *, for_client=False):
        """Return the longest time for which incidents and holds can stop all of the saga's work."""
        if self._is_real:
            return REAL_STALL_S
        incidents = [each for each in self._scenario.incidents if each.kind not in LOCAL_KINDS]
        holds = [command for command in self._saga.commands if command.kind == "hold"]
        return sum(self._lost_s(each, for_client) + TAKEOVER_S for each in (*incidents, *holds)) + 0.6

    def _lost_s(self, event, for_client):
        if event.kind == "restore" and for_client:
            return event.duration_s + event.amount_s
        if event.kind == "restore":  # a saga that starts after the restore waits as under any other hold
            return 0 if self._is_paused else event.amount_s
        return event.amount_s if event.kind.startswith("clock") else 2 * event.duration_s

    def _hits(self, step, kind):
        return any((each.kind, each.participant) == (kind, step.participant) for each in self._scenario.incidents)

    def _restart_count(self, step):
        kinds = [each.kind for each in self._scenario.incidents if each.participant in ("", step.participant)]
        return sum(kind in ("redeploy", "crash_before_commit", "processes") for kind in kinds)

"""Draws valid sagas and fault schedules from a seed."""

import random
from dataclasses import replace

from tests.support.generated.draw_families import Families
from tests.support.generated.draw_locks import Locks
from tests.support.generated.scenario import (
    ANSWERS,
    NEVER,
    PARTICIPANTS,
    STATIC,
    UNGUARDED,
    CallFault,
    Command,
    Incident,
    Run,
    Saga,
    Scenario,
    Step,
    ancestors,
)

CALL_FAULTS = ("reset", "reset", "lose_reply", "lose_request", "late", "late", "duplicate", "refuse", "unimplemented")
NODE_CRASHES = ("crash", "crash_before_write", "crash_after_write", "crash_leaving_calls")
RESTARTS = (*NODE_CRASHES, "restore", "clock_correction")
INCIDENTS = (*NODE_CRASHES, "lose_write_reply")
INCIDENTS += (
    "ledger_outage",
    "down",
    "hung",
    "hold",
    "redeploy",
    "redeploy",
    "crash_before_commit",
    "lose_api_replies",
    "restore",
    "restore",
    "clock_step",
    "clock_correction",
)
GUARDS = ("barrier", "barrier", "barrier", "key", "key", "none", "provider", "upgraded", "rolling", "naive")
BUDGETS = ("short", "short", "one_attempt", "two_attempts", "two_refusals")
READ_FORMS = ("read_only", "wait_for", "poll", "sleep")
NO_RESPONSE = ("undo_only", "sleep")
THEMES = ("decline", "decline", "decline", "reject", "abort", "fail", "effects", "effects", "effects")
LIMITS_EVERY = 3
LOW_MEMORY_EVERY = 6
"""Client-driven sagas get a small memory budget in one of this many seeds."""
CROWD_EVERY = 25
"""One seed in this many starts enough sagas to reach the participant quotas."""
LOST_WRITES_EVERY = 20
"""One seed in this many restores a backup that lacks the last writes."""
CHILDREN_EVERY = 5
"""In one seed of this many, a parent replaces the first two sagas."""
LOCKS_EVERY = 7
"""Two seeds in this many have locks. It shares no factor with the numbers above, so locks meet each kind of seed."""


def has_locks(seed):
    return seed % LOCKS_EVERY in (2, 5)


def draw_scenario(seed):
    scenario = _draw_without_locks(seed)
    dice = Dice(f"{seed} locks and signals")
    if has_locks(seed):
        scenario = Locks(dice).added_to(scenario)
    scenario = replace(scenario, sagas=tuple(map(dice.with_pending_signals, scenario.sagas)))
    if any(incident.lost_s for incident in scenario.incidents):  # such sagas must run as they were drawn
        return scenario
    families = Families(Dice(f"{seed} reruns"))
    return replace(scenario, sagas=tuple(map(families.with_rerun, scenario.sagas)))


def _draw_without_locks(seed):
    dice = Dice(seed)
    scenario = replace(_draw_sagas_and_faults(dice, seed), declares=dice.chance(0.5))
    scenario = replace(scenario, has_limits=seed % LIMITS_EVERY == 0)
    if any(incident.lost_s for incident in scenario.incidents):
        return scenario

    families = Families(dice)
    sagas = scenario.sagas
    if seed % CHILDREN_EVERY == 3 and sagas[0].copies == 1:
        sagas = (families.parent("s0"), *sagas[2:])
        if dice.chance(0.25):  # an incident or a full node excuses a late abort
            scenario = replace(scenario, incidents=(), capacity=None)
    return replace(scenario, sagas=tuple(map(families.with_extras, sagas)))


def _draw_sagas_and_faults(dice, seed):
    if seed % CROWD_EVERY == CROWD_EVERY - 1:
        return dice.crowd(seed)
    if seed % LOST_WRITES_EVERY == LOST_WRITES_EVERY // 2:
        return dice.lost_writes(seed) if seed // LOST_WRITES_EVERY % 2 == 0 else dice.lost_commands(seed)

    dice.favorite = dice.maybe(0.55, ("barrier", "provider", "key", "none", "naive", *("upgraded", "rolling") * 2))
    sagas = tuple(dice.saga(f"s{number}") for number in range(dice.choice((1, 2, 2, 3))))

    incidents = _compatible([dice.incident() for _ in range(dice.choice((0, 0, 1, 1, 2, 3)))])
    if dice.favorite == "upgraded" and dice.chance(0.5):
        incidents += (Incident("upgrade_before_call", at_count=dice.randint(2, 4)),)
    elif dice.favorite in ("upgraded", "rolling"):
        duration_s = dice.choice((0.1, 0.3, 1, 6, 60, 60))
        incidents += (Incident("rollout", dice.maybe(0.25, (dice.moment(),), 0), duration_s=duration_s),)

    capacity = dice.maybe(0.08, (2, 4), None)
    retention_s = dice.maybe(0.15, (1, 20, 20), None)
    if seed % LOW_MEMORY_EVERY == 1 and any(saga.runs for saga in sagas):
        capacity = capacity or dice.choice((1, 2))
    return Scenario(seed, sagas, incidents, capacity, retention_s)


def _compatible(incidents):
    """An outage would delay a restart beyond its planned time, and nobody else may release a restore's hold."""
    if any(each.kind == "ledger_outage" for each in incidents):
        return tuple(each for each in incidents if each.kind not in RESTARTS)
    restores = [each for each in incidents if each.kind == "restore"][:1]
    excluded = (("restore", ""), ("hold", "")) if restores else ()
    return (*restores, *(each for each in incidents if (each.kind, each.participant) not in excluded))


def draw_real_time_saga(seed, name):
    """Draw a saga that ends within seconds, and has only the call faults that a real participant can inject."""
    dice = Dice(seed)
    saga = dice.saga(name)
    saga = _for_blocking_client(saga) if dice.chance(0.25) else saga
    saga = Families(dice).with_rerun(saga)

    saga = replace(saga, cancel_delay_s=min(saga.cancel_delay_s, 2))
    commands = tuple(replace(each, at_s=min(each.at_s, 2), duration_s=1) for each in saga.commands)
    runs = tuple(replace(run, delay_s=min(run.delay_s, 1)) for run in saga.runs)
    steps = tuple(map(_for_real_time, saga.steps))
    idle_timeout_s = 8 if any(run.interrupt or run.attach or run.ending == "detach" for run in runs) else 60
    return replace(saga, steps=steps, runs=runs, commands=commands, idle_timeout_s=idle_timeout_s)


def _for_blocking_client(saga):
    """Nothing can cancel or kill a thread."""
    steps = [replace(step, caller="") if step.caller != "twice" else step for step in saga.steps]
    steps = [replace(step, behavior="") if step.behavior == "hang" else step for step in steps]
    runs = tuple(replace(run, interrupt="", impatient=False, gathers=True) for run in saga.runs)
    return replace(saga, steps=tuple(steps), runs=runs, blocking=True)


def _repeatable(saga):
    """The guide asks for an operator unless each lost call can be sent again, with the same request."""
    varying = {step.name for step in saga.steps if step.guard in UNGUARDED}  # a repeated call returns a new ticket
    steps = [replace(step, form="step") if step.form == "effect" else step for step in saga.steps]
    steps = [replace(step, reads="") if step.reads in varying else step for step in steps]
    steps = [replace(step, at_most_once=False, window_s=None, conflicts=False, codes="", polls=1) for step in steps]
    # A wait that timed out after the backup could get its repeated signal, and take the other branch.
    steps = [replace(step, continues=False, when="" if "timed_out" in step.when else step.when) for step in steps]
    return replace(saga, steps=tuple(steps), start_s=0, timeout_s=300, wait_timeout_s=None)


def _for_real_time(step):
    faults = tuple(CallFault("reset", fault.direction) for fault in step.faults[:1])
    repeats = step.behavior not in ("", "abort") or step.conflicts or step.codes
    return replace(
        step,
        faults=faults,
        timeout_s=2 if step.behavior == "hang" else step.timeout_s,
        retry=step.retry or ("short" if repeats and step.form not in ("poll", "wait_for") else ""),
        undo_attempts=min(step.undo_attempts, 2),
        undo_retry=step.undo_retry or ("short" if step.guard in ("key", *UNGUARDED) else ""),
        wait_s=min(step.wait_s, 5),
        signal_s=step.signal_s and min(step.signal_s, 2),
    )


class Dice(random.Random):
    """Draws the parts of a scenario.

    Attributes:
        trouble: The factor on the current saga's chances of misbehavior. It is often 0, so many sagas are healthy.
        favorite: The guard that most steps have, if any.
        theme: What the current saga does often: an action's behavior, or "effects" that are resumed. Without themes,
            a bug that needs four choices to coincide would take thousands of seeds.
    """

    trouble = 1.0
    favorite = ""
    theme = ""

    def chance(self, probability):
        return self.random() < probability

    def maybe(self, probability, choices, default=""):
        return self.choice(choices) if choices and self.chance(probability) else default

    def moment(self):
        """Most moments fall into the first second, in which a saga without faults runs."""
        return round(10 ** self.uniform(-1.7, self.choice((0, 0, 1.3))), 3)

    def incident(self):
        kind = self.choice(INCIDENTS)
        participant = self.choice(("", "left", "right") if kind == "hold" else ("left", "right") * 2 + (STATIC,))
        if kind == "restore":
            return Incident(kind, self.moment(), duration_s=self.choice((1, 400)), amount_s=self.choice((1, 20, 400)))
        if kind.startswith("clock"):
            amount_s = self.choice((3, 30, 600, 86_400, 86_400))
            return Incident(kind, self.maybe(0.7, (self.moment(),), 0), duration_s=self.moment(), amount_s=amount_s)
        if kind.endswith(("write", "write_reply", "commit")):
            return Incident(kind, at_count=self.randint(1, 4 if kind.endswith("commit") else 14))
        if kind not in ("down", "hung", "hold", "redeploy"):
            return Incident(kind, self.moment(), duration_s=self.choice((1, 4, 20)))
        return Incident(kind, self.moment(), duration_s=self.choice((1, 4, 20, 45)), participant=participant)

    def crowd(self, seed):
        """Many copies of a small saga meet a long outage, a small node, or both."""
        self.trouble = 0
        copies = self.randint(24, 40)
        plain = Step("a", guard="key", undo="by_key", undo_retry="short")
        victim = replace(plain, name="b", participant="right", retry="short", timeout_s=1)
        outage = Incident(self.choice(("down", "hung")), duration_s=150, participant="right")

        match self.choice(("best_effort", "best_effort", "rollback", "any")):
            case "best_effort":
                victim = replace(victim, form=self.choice(("read_only", "retriable")), best_effort=True)
                steps = (plain, victim) if victim.form == "retriable" else self.sample((plain, victim), 2)
                saga = Saga("crowd", tuple(steps), copies=copies, timeout_s=45, start_s=self.choice((0, 1)))
                return Scenario(seed, (saga, replace(saga, name="later", copies=8, start_s=5)), (outage,))
            case "rollback":
                items = self.choice((None, None, 16))
                steps = (plain, replace(victim, items=items, concurrency=1), Step("c", "wait_for", signal_s=None))
                saga = Saga("crowd", steps, copies=2 if items else copies)
                return Scenario(seed, (saga,), (replace(outage, at_s=3, duration_s=70),), self.choice((None, 8)))

        saga = replace(self.saga("crowd", size=2), copies=copies // 2)
        incidents = (replace(outage, at_s=self.moment(), duration_s=20), self.incident())
        return Scenario(seed, (saga,), incidents, capacity=self.choice((4, 8)))

    def lost_writes(self, seed):
        """Healthy sagas must commit again after a restore to the middle of their run."""
        sagas = tuple(_repeatable(self.saga(f"s{number}", troubles=(0,))) for number in range(3))
        at_s = round(self.uniform(0, 0.3), 3)
        lost_s = self.choice((0.05, 0.2, 10))
        restore = Incident("restore", at_s, duration_s=self.choice((1, 400)), amount_s=20, lost_s=lost_s)
        return Scenario(seed, sagas, (restore,))

    def lost_commands(self, seed):
        """A restore loses the commands that settled dead letters, and the operator settles them again."""
        sagas = tuple(self._parked_saga(f"s{number}") for number in range(3))
        at_s = round(self.uniform(0.5, 0.9), 3)
        lost_s = self.choice((3, 60))
        return Scenario(seed, sagas, (Incident("restore", at_s, duration_s=1, amount_s=20, lost_s=lost_s),))

    def _parked_saga(self, name):
        """The saga rolls back at once. The first attempt of its compensation or its `on_compensated` step is parked."""
        guard = self.choice(("barrier", "key", "none", "none"))
        undone = Step("a", guard=guard, undo="by_key", undo_retry="one_attempt")
        notice = Step("c", "on_compensated", guard, retry="one_attempt")
        if self.chance(0.5):
            undone = replace(undone, undo_behavior="reject")
        else:
            notice = replace(notice, behavior="reject", attempts="first")
        operator = self.choice(("retry", "retry", "force", "resolve", "by_hand"))
        return Saga(name, (undone, Step("b", behavior="reject"), notice), operator=operator)

    def saga(self, name, size=4, troubles=(0, 0.5, 1, 1, 2), *, is_declared=False):
        self.trouble = self.choice(troubles)
        self.theme = self.maybe(0.6 * bool(self.trouble), THEMES)
        is_driven = not is_declared and (self.theme == "effects" or self.chance(0.4))
        steps = self._driven_steps(size) if is_driven else self._declared_steps(size)

        kinds = ("abort", "abort", "abort", "terminate", "run_now", "hold", "run_now" if is_driven else "start")
        commands = [Command(self.choice(kinds), self.moment(), self.choice((1, 20))) for _ in range(2)]
        timeout_s = self.maybe(0.25, (2, 15, 15, 300), None)
        has_output = [step.name for step in steps if _has_ticket(step) and step.form != "on_compensated"]

        return Saga(
            name,
            _within(steps, timeout_s or NEVER),
            runs=self._runs(steps) if is_driven else (),
            commands=tuple(command for command in commands if self.chance(0.2 * self.trouble)),
            start_s=self.maybe(0.3, (0.05, 0.3, 3), 0),
            timeout_s=timeout_s,
            idle_timeout_s=self.choice((8, 20, 60)) if is_driven else 60,
            wait_timeout_s=self.maybe(0.15, (0.2, 30), None),
            policy=self.maybe(0.3, ("CONTINUE", "HALT", "HALT")),
            waits_by="run" if is_driven else self.choice(("run", "run", "wait", "result", "watch", "name")),
            output="" if is_driven else self.maybe(0.4, has_output),
            tenant=self.maybe(0.3, ("acme",)),
            operator=self.choice(("retry", "retry", "force", "resolve", "by_hand")),
        )

    def with_pending_signals(self, saga):
        """Give some waits `until=`, and send them signals that it ignores: early, during the wait and after the end."""
        steps = []
        for step in saga.steps:
            count = self.choice((0, 0, 1, 2)) if step.form == "wait_for" else 0
            pending_s = tuple(self.sample((0, 0.05, 0.5, 2, 9, 20), count))
            child = step.child and self.with_pending_signals(step.child)
            steps.append(replace(step, pending_s=pending_s, child=child))
        return replace(saga, steps=tuple(steps))

    def _forms(self, size, before, after):
        forms = [self.choice(before) for _ in range(self.randint(1, size))]
        if self.chance(0.55):
            forms += ["pivot"] * self.chance(0.7) + ["retriable"] * self.chance(0.6)
            forms += [self.choice(after) for _ in range(self.choice((0, 0, 1, 2)))]
        return forms

    def _declared_steps(self, size):
        forms = ["undo_only"] * self.chance(0.15)
        forms += self._forms(size, ("step",) * 6 + READ_FORMS + ("read_only",), ("retriable", *READ_FORMS))
        steps = []
        for form in forms + ["on_compensated"] * self.choice((0, 0, 0, 1, 1, 2)):
            steps.append(self._with_flow(self._step(chr(ord("a") + len(steps)), form), steps))
        return steps

    def _with_flow(self, step, earlier):
        """Add dependencies, a condition, a reference to other data and a fan-out."""
        step = replace(step, after=self._after(step, earlier))
        known = [each for each in earlier if each.name in ancestors(earlier, step) and each.form not in NO_RESPONSE]
        single = [each for each in known if each.items is None]

        when = self.maybe(0.2, ("express", "standard", "gold", "not_gold", *(f"ran:{each.name}" for each in single)))
        when = self.maybe(0.6, [condition for each in known for condition in _branches(each)], when)
        step = replace(step, when=when, routing=self.maybe(0.15, ("input",), step.routing))

        if step.form in (*NO_RESPONSE, "wait_for"):
            must_be = step.behavior and any(each.form in ("pivot", "retriable") for each in earlier)
            return replace(step, best_effort=step.form == "wait_for" and bool(must_be or self.chance(0.3)))

        guarded = when.split(":")[1] if when.startswith(("ran:", "answer:")) else ""
        known = [each for each in known if not _branches(each) or each.name == guarded]
        reads = self.maybe(0.5, ("id", "key", "key_uuid", "input", *(each.name for each in known for _ in "..")))
        step = replace(step, reads=reads, best_effort=step.form not in ("step", "pivot") and self.chance(0.35))

        can_fan_out = step.form in ("step", "read_only", "retriable") and sum(e.items is not None for e in earlier) < 2
        if not (can_fan_out and self.chance(0.2)):
            return step

        used = {each.items_from for each in earlier}
        lists = [e.name for e in single if e.form == "read_only" and not (e.when or e.best_effort or e.name in used)]
        source = self.maybe(0.7, lists)
        return replace(step, items=self.choice((0, 1, 2, 3)), items_from=source, concurrency=self.choice((1, 2, 8)))

    def _after(self, step, earlier):
        if step.form == "undo_only" or not self.chance(0.35):
            return None
        if step.form == "pivot":
            return tuple(each.name for each in earlier)
        if step.form == "on_compensated":
            return tuple(each.name for each in earlier if each.form == step.form and self.chance(0.5))

        point = next((n for n, each in enumerate(earlier) if each.form in ("pivot", "retriable")), None)
        if point is not None:
            return (self.choice(earlier[point : point + 2]).name,)
        return None if step.form == "retriable" else tuple(each.name for each in earlier if self.chance(0.4))

    def _driven_steps(self, size):
        effects = ("effect",) * (8 if self.theme == "effects" else 1)
        forms = self._forms(size, ("step", "step", "step", "read_only", *effects), ("retriable",))
        if self.chance(0.25):
            forms.insert(0, "on_compensated")

        steps = []
        for form in forms:
            step = self._step(chr(ord("a") + len(steps)), form)
            if form in ("pivot", "retriable"):
                deferred = [each.name for each in steps if each.form in ("pivot", "retriable")]
                steps.append(replace(step, reads=self.maybe(0.5, deferred)))
            else:
                caller = self.maybe(0.12 * self.trouble, ("twice", "repeats", "abandons"))
                steps.append(replace(step, parallel=self.chance(0.35), caller=caller, optional=self.chance(0.4)))
        return steps

    def _runs(self, steps):
        names = [step.name for step in steps if step.form in ("step", "effect", "read_only")]
        has_effect = any(step.form == "effect" for step in steps)

        runs = []
        counts = (2, 2, 3) if self.theme == "effects" else (1, 1, 2, 2, 3) if self.trouble else (1,)
        for number in range(self.choice(counts)):
            run = Run(resume=self.choice((False, True, True) + (True, True) * number), gathers=self.chance(0.5))
            if number:
                skips = tuple(name for name in names if self.chance(0.15))
                run = replace(run, keeps=tuple(name for name in skips if self.chance(0.4)))
                run = replace(run, delay_s=self.choice((0, 0.1, 1, 10)), overlaps=self.chance(0.25), skips=skips)
            if self.trouble and self.chance(0.25 if number else 0.9 if self.theme == "effects" else 0.6):
                run = self._interrupted(run, len(steps), has_effect)
            runs.append(replace(run, impatient=self.chance(0.08 * self.trouble)))
        return tuple(runs) if has_effect or self.chance(0.6) else self._attached(runs)

    def _attached(self, runs):
        """The runs share the saga. The last one may still take it over."""
        shared = [replace(run, resume=False, attach=self.choice(("create", "join"))) for run in runs]
        if len(runs) > 1 and self.chance(0.25):
            shared[-1] = runs[-1]
        return (replace(shared[0], attach="create"), *shared[1:])

    def _interrupted(self, run, step_count, has_effect):
        how = self.choice(
            ("kill", "kill", "cancel", "cancel", "raise", "abort", "detach") + ("in_effect",) * 3 * has_effect
        )
        how = self.maybe(0.5 * has_effect * (self.theme == "effects"), ("in_effect",), how)
        if how in ("raise", "abort", "detach"):
            return replace(run, ending=how, step_count=self.randint(0, step_count))
        return replace(run, interrupt=how, at_await=self.randint(1, 6 + 5 * step_count))

    def _step(self, name, form):
        guard = self.choice(GUARDS)
        guard = self.favorite if self.favorite and self.chance(0.7) else guard
        participant = self.choice([name for name, guards in PARTICIPANTS.items() if guard in guards])
        routing = self.maybe(0.5 * (guard in ("provider", "upgraded", "rolling", "naive")), ("service",), "name")
        step = Step(name, form, guard, participant, routing, protobuf=self.chance(0.35))

        if form == "wait_for":
            signal_s = self.maybe(0.3 * self.trouble, (None, 4, 15), self.choice((0, 0.1, 1)))
            behavior = self.maybe(0.2 * self.trouble, ("decline",))
            wait = Step(name, form, wait_s=self.choice((3, 10)), behavior=behavior, continues=self.chance(0.4))
            signal_s = self.maybe(0.5 * wait.continues, (None, 15), signal_s)
            return replace(wait, signal_s=signal_s, answer=self.maybe(0.5, list(ANSWERS)))
        if form == "sleep":
            return Step(name, form, wait_s=self.choice((0.2, 3, 10)))

        if form in ("step", "effect", "undo_only"):
            step = self._with_undo(step)
        if form == "effect":
            behavior = self.maybe(0.5 if self.trouble else 0, ("reject",) * 5 + ("fail", "hang"))
            attempts = self.choice(("all", "first", "retries", "retries", "retries"))
            undo = self.choice(("by_key", "by_key", "ticket"))
            step = replace(
                step, behavior=behavior, attempts=attempts, undo=undo, timeout_s=self.maybe(0.4, (2, 10), None)
            )
        elif form != "undo_only":
            step = self._with_behavior(self._with_options(step))
        return self._with_doubt(replace(step, faults=self._faults(step)))

    def _with_doubt(self, step):
        """Sometimes make sure that an outcome stays unknown. Retries settle most faults, which then test little."""
        matters = step.behavior in ("decline", "reject", "abort") or step.guard == self.favorite == "rolling"
        probability = (0.6 if matters else 0.2) * self.trouble
        if step.form not in ("step", "pivot", "retriable", "on_compensated") or not self.chance(probability):
            return step
        fault = CallFault(self.choice(("reset", "reset", "late", "lose_reply")), count=self.choice((1, 1, 2)))
        retry = self.choice(("one_attempt", "one_attempt", "one_attempt", "two_attempts", ""))
        if step.codes != "already_done" and self.chance(0.5):
            step = replace(step, lookup="", lookup_retry="", settle_delay_s=None)
        return replace(step, faults=(fault, *step.faults), retry=retry)

    def _with_undo(self, step):
        step = replace(
            step,
            undo=self.choice(("declared", "declared", "by_key", "by_key", "ticket", "filled")),
            undo_behavior=self.maybe(0.15 * self.trouble, ("reject", "reject", "try_later", "fail")),
            declares_guarantee=self.chance(0.2),
            window_s=self.maybe(0.1 * (step.form == "undo_only"), (2, 20), None),
        )
        step = replace(
            step,
            undo_attempts=self.choice((1, 3, 3 if step.undo_behavior == "fail" else NEVER))
            if step.undo_behavior
            else 1,
            undo_timeout_s=self.maybe(0.2, (1, 3), None),
            undo_retry=self.maybe(0.8 if step.undo_behavior else 0.3, BUDGETS),
        )
        return replace(step, undo_retry="short") if step.defers_undo else step  # the default budget outlasts a run

    def _with_options(self, step):
        form = step.form
        step = replace(step, timeout_s=self.maybe(0.4, (1, 3), None), checks_response=self.chance(0.15))
        if form == "poll":
            polls = self.maybe(0.15 * self.trouble, (NEVER,), self.randint(1, 3))
            return replace(step, polls=polls, codes=self.maybe(0.15, ("added",)))

        lookup = self.maybe(0.45, ("declared", "explicit")) if form in ("step", "pivot", "retriable") else ""
        codes = ["added"] + ["removed"] * (form != "read_only") + ["already_done"] * 2 * bool(lookup)
        codes = self.maybe(0.2, codes + ["undo"] * (form == "step" and step.undo != "declared"))
        window_s = self.maybe(0.12, (2, 20), None)
        delays_s = {None: (1, 15), 20: (1,), 2: ()}[window_s]

        return replace(
            step,
            lookup=lookup,
            lookup_retry=self.maybe(0.5 * (lookup == "explicit"), BUDGETS),
            retry=self.maybe(0.4, BUDGETS),
            codes=codes,
            conflicts=step.guard == "key"
            and form != "read_only"
            and self.chance(0.9 if codes == "already_done" else 0.1),
            window_s=window_s,
            declares_guarantee=self.chance(0.2),
            waives_compensation=form == "read_only" and step.timeout_s is not None,  # A draw would change every seed.
            at_most_once=form in ("step", "pivot") and self.chance(0.15),
            on_unknown=self.maybe(0.25 * (form == "step"), ("PARK", "PARK", "COMPENSATE")),
            settle_delay_s=self.maybe(0.35 * (form == "step" and bool(lookup)), delays_s, None),
        )

    def _with_behavior(self, step):
        choices = ("reject", "reject", "decline", "decline", "try_later", "fail")
        behavior = self.maybe(0.22 * self.trouble, choices + ("abort",) * (step.form not in READ_FORMS))
        if self.theme not in ("", "effects") and step.form not in READ_FORMS and self.chance(0.45):
            behavior = self.theme
        attempts = self.choice(("all", "all", "first", "retries")) if behavior in ("reject", "decline") else "first"
        return replace(step, behavior=behavior, attempts=attempts if behavior not in ("", "abort") else "all")

    def _faults(self, step):
        """A step that misbehaves gets more faults, because most bugs need both."""
        directions = ["action"] * 3 * (step.form not in ("effect", "undo_only")) + ["lookup"] * bool(step.lookup)
        directions += ["compensation"] * (step.form in ("step", "effect", "undo_only"))
        kinds = CALL_FAULTS + ("data_loss",) * (6 if step.codes == "added" else 1)
        probability = (0.4 if step.behavior else 0.18) * self.trouble
        return tuple(
            CallFault(self.choice(kinds), self.choice(directions), self.choice((1, 1, 1, 2, 8)))
            for _ in range(2)
            if self.chance(probability)
        )


def _has_ticket(step):
    return step.items is None and step.form not in NO_RESPONSE and not _branches(step)


def _branches(step):
    """Return the conditions on how a wait ended. Only a step with such a condition may read the wait."""
    answers = [step.answer, *ANSWERS][:3] if step.answer else []
    timeouts = [f"timed_out:{step.name}", f"ran:{step.name}"] if step.continues else []
    return [*(f"answer:{step.name}:{each}" for each in answers), *timeouts]


def _within(steps, timeout_s):
    """Shorten each wait to the saga's timeout, and all timers together to less than it."""
    share_s = round(timeout_s / (1 + sum(step.is_timer for step in steps)), 3)

    def longest_s(step):
        if step.is_timer:
            return share_s
        return timeout_s - 0.1 if step.best_effort else timeout_s

    return tuple(replace(step, wait_s=min(step.wait_s, longest_s(step))) for step in steps)

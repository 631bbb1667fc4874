"""Adds child sagas, dead letter handlers, reruns and sleeps from data to drawn sagas."""

from dataclasses import replace

from tests.support.generated.scenario import HANDLER, HANDLER_GUARDS, CallFault, Command, Step

CALL_FORMS = ("step", "read_only", "pivot", "retriable", "on_compensated")
WRITE_FORMS = ("step", "pivot", "retriable")
FLOW = ("name", "form", "after", "when", "items", "items_from", "concurrency", "best_effort")
UNDO = ("guard", "participant", "routing", "protobuf", "undo_behavior", "undo_attempts", "undo_timeout_s", "undo_retry")
GENERATIONS = 2


class Families:
    """Changes the sagas that a `draw.Dice` has drawn."""

    def __init__(self, dice):
        self._dice = dice

    def parent(self, name):
        """Many parents get a command while a slow child runs. Most drawn commands come too early for that."""
        dice = self._dice
        saga = None
        while saga is None or not saga.labels:
            saga = self._with_children(dice.saga(name, size=3, is_declared=True), GENERATIONS, 0.5)
        command = Command(dice.choice(("abort", "abort", "terminate")), dice.choice((0.2, 0.5, 1)))
        return replace(saga, commands=(command,)) if dice.chance(0.35) else saga

    def with_extras(self, saga, *, is_child=False):
        """Add a handler, and let sleeps read their time from data."""
        dice = self._dice
        steps = []
        for step in saga.steps:
            has_input = any((each.form, each.reads) == ("sleep", "input") for each in steps)
            source = dice.maybe(0.7 * (step.form == "sleep"), ("response",) if has_input else ("input", "response"))
            steps += self._sleep_from(source, step, is_child=is_child) if source else [step]
        handler = self._handler(saga) if saga.copies == 1 and dice.chance(0.35) else None
        return replace(saga, steps=tuple(steps), handler=handler)

    def with_rerun(self, saga):
        """An operator also asks for the rerun of sagas that cannot have one. A crowd would take too long."""
        dice = self._dice
        if saga.copies > 3 or not dice.chance(0.1 if saga.runs else 0.4):
            return saga
        if saga.runs:
            return replace(saga, reruns=True)

        if dice.chance(0.3):
            saga = _with_rejection(saga)
        if dice.chance(0.8):
            saga = _rejected_only_in_original(saga)

        return replace(
            saga,
            reruns=True,
            rerun_by_filter=dice.chance(0.6),
            rerun_allows_unproven=dice.chance(0.4),
            rerun_names_version=dice.chance(0.3),
            cancels=dice.maybe(0.65, ("rollback", "dry_run", "request", "rerun", "rerun")),
            cancel_delay_s=dice.maybe(0.5, (dice.moment(),), 0),
        )

    def _sleep_from(self, source, step, *, is_child):
        dice = self._dice
        step = replace(step, until=dice.chance(0.5), wait_s=dice.maybe(0.2, (0, -5), step.wait_s))
        if source == "input":  # a child's input is a literal, so its date is in the past
            return [replace(step, reads="input", wait_s=0 if is_child and step.until else step.wait_s)]
        schedule = Step(f"{step.name}_time", "read_only", "key", after=step.after)
        after = None if step.after is None else (schedule.name,)
        return [schedule, replace(step, reads=schedule.name, after=after, behavior=dice.maybe(0.15, ("reject",)))]

    def _handler(self, saga):
        """A client-driven saga cannot name its handler's participant or options."""
        dice = self._dice
        behavior = dice.maybe(0.4, ("reject", "reject", "try_later", "fail"))
        fault = CallFault(dice.choice(("reset", "lose_reply", "late", "duplicate")), count=dice.choice((1, 2)))
        attempts = dice.choice(("all", "first")) if behavior == "reject" else "first"
        step = Step(HANDLER, "retriable", behavior=behavior, attempts=attempts, faults=dice.maybe(0.4, ((fault,),), ()))
        if saga.runs:
            return replace(step, guard="rolling", participant="right", routing="service")
        retry = dice.maybe(0.6, ("short", "one_attempt"))
        timeout_s = dice.maybe(0.4, (1, 3), None)
        return replace(step, guard=dice.choice(HANDLER_GUARDS), participant="right", retry=retry, timeout_s=timeout_s)

    def _with_children(self, saga, generations, probability):
        dice = self._dice
        steps = []
        lists = {step.items_from for step in saga.steps}
        for step in saga.steps:
            name = f"{saga.name}_{step.name}"
            changed = step
            if step.form in CALL_FORMS and step.name not in lists and dice.chance(probability):
                changed = self._as_child(saga, step, self.child(name, generations - 1))
            if step.form in ("step", "undo_only") and dice.chance(probability * 0.8):
                changed = _undone_by(changed, self.child(f"{name}_undo", generations - 1))
            steps.append(changed)

        saga = replace(saga, steps=tuple(steps))
        timers_s = sum(max(0, step.wait_s) for step in saga.all_steps() if step.is_timer)
        return saga if timers_s < (saga.timeout_s or 0) else replace(saga, timeout_s=None)  # or registration refuses it

    def _as_child(self, saga, step, child):
        """Keep the step's place in the flow. A method still compensates it."""
        if step.form == "read_only" and any(each.form in WRITE_FORMS for each in child.steps):
            return step  # registration refuses such a child

        singles = [each.name for each in saga.steps if each.items is None]
        reads = step.reads if step.reads in singles and step.items is None else ""
        kept = Step(**{name: getattr(step, name) for name in FLOW}, reads=reads, child=child)

        is_read = saga.output == step.name or any(step.name in (e.reads, *e.when.split(":")) for e in saga.steps)
        can_fan_out = step.form in ("step", "retriable") and all(each.items is None for each in saga.steps)
        if can_fan_out and not is_read and step is self._dice.choice(saga.steps):
            kept = replace(kept, reads="", items=self._dice.choice((2, 3)), concurrency=self._dice.choice((1, 2, 8)))

        if step.form == "step":
            faults = tuple(fault for fault in step.faults if fault.direction == "compensation")
            return replace(kept, **{name: getattr(step, name) for name in UNDO}, undo="ticket", faults=faults)
        can_detach = step.form in ("retriable", "on_compensated") and not is_read
        return replace(kept, detached=can_detach and self._dice.chance(0.4))

    def child(self, name, generations):
        """A child has no client, so it has no undo-only step and is not started again."""
        dice = self._dice
        saga = None
        while saga is None or saga.steps[0].form == "undo_only" or len(saga.steps) > 4:
            saga = dice.saga(name, size=2, troubles=(0, 0, 0, 0.5, 1, 2), is_declared=True)

        steps = [
            step if step.reads or step.form not in CALL_FORMS else replace(step, reads="input") for step in saga.steps
        ]
        if dice.chance(0.5):
            steps = [replace(s, attempts="first_child") if s.attempts == "all" and s.behavior else s for s in steps]

        commands = tuple(command for command in saga.commands if command.kind != "start")
        saga = replace(saga, steps=tuple(steps), commands=commands, start_s=0, output="", tenant="")
        saga = replace(saga, waits_by="run", wait_timeout_s=None)
        saga = slowed(saga) if dice.chance(0.4) else saga
        return self.with_extras(self._with_children(saga, generations, 0.15) if generations else saga, is_child=True)


def slowed(saga):
    """Begin with a sleep, so that an abort finds the child before its point of no return."""
    steps = [
        s if s.after is None or s.form == "on_compensated" else replace(s, after=("pause", *s.after))
        for s in saga.steps
    ]
    return replace(saga, steps=(Step("pause", "sleep", wait_s=5), *steps), timeout_s=None)


def _with_rejection(saga):
    """Reject the last plain step before the point of no return. Most drawn sagas commit, and so have no rerun."""
    for step in reversed(saga.steps):
        if step.form in ("step", "pivot") and not (step.child or step.behavior):
            rejected = replace(step, behavior="reject", attempts="all")
            return replace(saga, steps=tuple(rejected if each is step else each for each in saga.steps))
    return saga


def _rejected_only_in_original(saga):
    """Let a rerun pass the steps that rejected its original."""
    steps = []
    for step in saga.steps:
        is_rejected = step.form in CALL_FORMS and step.behavior in ("reject", "decline") and step.attempts == "all"
        attempts = "original" if is_rejected else step.attempts
        child = step.child and _rejected_only_in_original(step.child)
        steps.append(replace(step, attempts=attempts, child=child))
    return replace(saga, steps=tuple(steps))


def _undone_by(step, child):
    """A child takes none of the options of a compensation, and needs the action's response."""
    if step.child or step.form == "undo_only":
        kept = {name: getattr(step, name) for name in (*FLOW, "reads", "child")}
        return Step(**kept, undo_child=child)
    faults = tuple(fault for fault in step.faults if fault.direction != "compensation")
    step = replace(step, undo="ticket", undo_behavior="", undo_attempts=1, undo_timeout_s=None, undo_retry="")
    return replace(step, undo_child=child, faults=faults, codes="" if step.codes == "undo" else step.codes)

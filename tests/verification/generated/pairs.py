"""Draws a saga, the same saga with a run of its steps in a child, and the events that both meet.

The two never take exactly the same time, because a child costs writes and sweeps. So time is divided into rounds. An
event begins a round, sleeps and waits end shortly after that, and timeouts expire in the middle. Nothing races.

The rules of docs/reference/definitions.md decide which runs of steps can move. `Pair` and `_runs` say how.
"""

from dataclasses import dataclass, replace

from tests.support.generated.draw import Dice
from tests.support.generated.scenario import HANDLER, CallFault, Incident, Saga, Scenario, Step

ROUND_S = 1_200
TIMER_LAG_S = 90
"""How far into a round a sleep or wait ends."""
TIMEOUT_LAG_S = 660
"""How far into a round a saga times out."""
BRANCH_LAG_S = 840
"""How far into a round the wait of a parallel branch ends."""
LONG_S = 100 * 3_600
EVENT_ROUNDS = 7
SEEDS_PER_SAGA = 4
"""Consecutive pairs share their definitions, which are slow to build."""

IRREVERSIBLE = ("pivot", "retriable")
TIMERS = ("sleep", "wait_for")
FAULTS = ("reset", "reset", "lose_reply", "lose_request", "refuse", "unimplemented", "reject", "crash")
BUDGETS = ("one_attempt", "two_attempts", "two_refusals")
WRITE_INCIDENTS = ("crash_before_write", "crash_after_write", "lose_write_reply")
HOLDS = ("hold everything",) * 4 + ("hold definition", "hold definition", "hold participant")
SPANS = (*HOLDS, "restore", "restore")


@dataclass(frozen=True)
class Pair:
    """Two sagas that must behave alike.

    Each saga has its own timeout. So either the parent has that of the whole saga, and its child ends before the point
    of no return. Or the child has it, starts at once and runs to the end, under its parent's default timeout. Or the
    whole saga's is never reached, and the child's is just long enough for its own sleeps.

    Attributes:
        scenario: The whole saga, the retention period and the incidents at ledger writes.
        events: What begins each round but the first. `nesting.py` defines them. In any other round, the operator
            settles one dead letter, or else the client sends one signal.
        first_hold: The event that places a hold before the saga starts.
        backup_step: The step during whose first call the ledger is backed up.
    """

    scenario: Scenario
    nested: Saga
    events: tuple[str, ...] = ()
    first_hold: str = ""
    backup_step: str = ""


def draw_pair(number):
    whole, nested = _draw_sagas(Dice(f"sagas {number // SEEDS_PER_SAGA}"))
    dice = Dice(f"events {number}")
    # The nth write is another one in each saga, so its loss must leave nothing to chance.
    is_exact = all(_is_exact(step) for step in whole.steps)
    kinds = dice.sample(WRITE_INCIDENTS, dice.randint(0, 2) * is_exact)
    incidents = tuple(Incident(kind, at_count=dice.randint(1, 16)) for kind in kinds)
    commands = ["abort", "abort", "abort", "run_now", "crash"] + ["terminate"] * 2 * (not incidents)
    # After a long downtime, a parent's failure would race with the next step of its child.
    if nested.timeout_s in (None, LONG_S) and all(step.after is None for step in whole.steps):
        commands.append("downtime")
    retention_s = dice.maybe(0.25, (600,), None)
    events = _draw_events(dice, commands)
    if "down" in events:  # A crash can make a refused attempt unknown, and its rollback would wait for the participant.
        incidents = ()
    pair = Pair(Scenario(number, (whole,), incidents, retention_s=retention_s), nested, events)
    if is_exact and whole.timeout_s == LONG_S and dice.chance(0.4):
        return _with_first_hold(dice, pair)
    unrepeatable = [step.name for step in whole.steps if step.at_most_once]
    if unrepeatable and dice.chance(0.6):
        return _with_lost_call(dice, pair, dice.choice(unrepeatable))
    return pair


def _is_exact(step):
    return step.guard == "barrier" and not (step.faults or step.retry or step.at_most_once)


def _with_first_hold(dice, pair):
    """Start the saga under a hold that may outlast the timeout of its innermost child."""
    events = [""] * dice.randint(0, 6) + ["release"]
    nested = _with_short_child(dice, pair.nested)
    return replace(pair, nested=nested, events=tuple(events), first_hold=dice.choice(HOLDS))


def _with_short_child(dice, saga):
    """An operator may restart a wait, so no timeout is sure to be long enough for one."""
    for number, step in enumerate(saga.steps):
        if step.child:
            shortened = replace(step, child=_with_short_child(dice, step.child))
            return replace(saga, steps=_with(saga.steps, number, number + 1, shortened))
    if any(step.form == "wait_for" for step in saga.steps):
        return saga
    return replace(saga, timeout_s=_draw_timeout_s(dice, saga.steps))


def _with_lost_call(dice, pair, step_name):
    """Restore a backup that was made during a call. The operator may then be away for longer than the timeout."""
    events = [""] * dice.randint(0, 3) + ["restore", "release"] + ["idle"] * dice.choice((0, 4, 10))
    return replace(pair, events=tuple(events), backup_step=step_name)


def _draw_events(dice, commands):
    events = [""] * EVENT_ROUNDS
    span = dice.maybe(0.05, ("down",), dice.maybe(0.7, SPANS))
    begin = dice.choice((0, 0, 0, 1, 2))
    end = begin + dice.randint(1, 2 if span == "down" else 4)
    if span == "restore" and begin and dice.chance(0.6):
        events[dice.randrange(begin)] = "back_up"
    if span:
        events[begin] = span
        events[end] = "up" if span == "down" else "release"
    for _ in range(dice.choice((0, 1, 1, 1, 2))):
        free = [number for number, event in enumerate(events) if not event]
        events[dice.choice(free[:2])] = dice.choice(commands)
    return tuple(events)


def _draw_sagas(dice):
    """Most children sleep or wait, because others end before the first event."""
    while True:
        whole = _draw_whole(dice)
        owner = dice.choice(("parent", "child", "child", "nobody", "nobody"))
        whole = replace(whole, timeout_s=LONG_S if owner == "nobody" else _draw_timeout_s(dice, whole.steps))
        nested = _nest(dice, whole, owner, dice.choice((1, 1, 2)))
        if nested and (_count_timers(nested) < _count_timers(whole) or dice.chance(0.25)):
            return whole, nested


def _count_timers(saga):
    return sum(step.form in TIMERS for step in saga.steps)


def _draw_whole(dice):
    forms = [dice.choice(("step", "step", "step", "read_only", *TIMERS, "sleep")) for _ in range(dice.randint(1, 4))]
    forms += ["branch"] * dice.chance(0.15)
    if dice.chance(0.7):
        forms.append(dice.choice(("pivot", "pivot", "retriable")))
        forms += [dice.choice(("retriable", "retriable", *TIMERS)) for _ in range(dice.randint(0, 2))]
    forms += ["on_compensated"] * dice.chance(0.2)
    dice.trouble = dice.choice((0, 0, 1, 1, 2))
    names = "abcdefghi"
    steps = [_draw_step(dice, name, form) for name, form in zip(names, forms, strict=False)]
    for number in range(_point_of(steps), len(steps)):  # registration refuses any other signal that can be rejected
        if steps[number].form == "wait_for" and steps[number].behavior:
            steps[number] = replace(steps[number], best_effort=True)
    if dice.chance(0.2) and (fanned := [n for n, step in enumerate(steps) if _can_fan_out(step)]):
        number = dice.choice(fanned)
        steps[number] = replace(steps[number], items=2, concurrency=dice.choice((1, 2)))
    # A parent waits for its child under either policy, so `CONTINUE` is alike only if no compensation is stuck.
    can_continue = not dice.trouble and dice.chance(0.7)
    return Saga(
        "whole",
        tuple(steps),
        policy="CONTINUE" if can_continue else "HALT",
        operator=dice.choice(("retry", "retry", "force", "resolve", "by_hand")),
        handler=Step(HANDLER, "retriable") if dice.chance(0.6) else None,
    )


def _can_fan_out(step):
    return step.form in ("step", "retriable") and not step.faults


def _draw_step(dice, name, form):
    """No choice depends on an attempt's number, because a hold uses up attempts."""
    if form in (*TIMERS, "branch"):
        return _draw_timer(dice, name, form)
    step = Step(name, form, when=dice.maybe(0.1, ("express", "standard")))
    step = replace(step, best_effort=form in ("read_only", "retriable") and dice.chance(0.25))
    if not dice.trouble:
        return replace(step, at_most_once=form in ("step", "pivot") and dice.chance(0.2))
    behavior = dice.maybe(0.15 * dice.trouble, ("reject", "reject", "decline") + ("abort",) * (form != "read_only"))
    step = replace(step, guard=dice.choice(("barrier", "barrier", "key", "none")), behavior=behavior)
    if form in ("step", "pivot"):
        step = replace(step, lookup=dice.maybe(0.3, ("declared",)), at_most_once=dice.chance(0.15))
    if form == "step":
        step = replace(step, on_unknown=dice.maybe(0.3, ("PARK",)), undo_retry=dice.choice(BUDGETS))
    directions = ["action"] + ["compensation"] * (form == "step" and step.guard != "none")
    faults = [CallFault(dice.choice(FAULTS), direction, dice.choice((1, 2))) for direction in directions]
    faults = tuple(fault for fault in faults if dice.chance(0.25 * dice.trouble))
    return replace(step, faults=faults, retry="two_refusals" if behavior else dice.choice(BUDGETS))


def _draw_timer(dice, name, form):
    rounds = dice.choice((1, 2, 3, 3, 6))
    if form == "sleep":
        return Step(name, form, wait_s=rounds * ROUND_S + TIMER_LAG_S)
    signal_s = dice.maybe(0.75, (0, 0, 2 * ROUND_S, 5 * ROUND_S), None)
    wait = Step(name, "wait_for", signal_s=signal_s, behavior=dice.maybe(0.15, ("decline",)))
    if form == "branch":
        return replace(wait, after=(), wait_s=rounds * ROUND_S + BRANCH_LAG_S)
    return replace(wait, wait_s=rounds * ROUND_S + TIMER_LAG_S, continues=dice.chance(0.3))


def _draw_timeout_s(dice, steps):
    """Registration refuses a timeout that one wait, or all timers together, would reach."""
    least_s = max(sum(s.wait_s for s in steps if s.is_timer), *(s.wait_s * (s.form == "wait_for") for s in steps))
    return (int((least_s + ROUND_S - TIMEOUT_LAG_S) // ROUND_S) + dice.choice((0, 1, 2))) * ROUND_S + TIMEOUT_LAG_S


def _point_of(steps):
    """Return the number of steps before the point of no return."""
    return next((n for n, step in enumerate(steps) if step.form in (*IRREVERSIBLE, "on_compensated")), len(steps))


def _nest(dice, saga, owner, generations):
    """Move a run of steps into a child, or return None if none can move. `owner` keeps the saga's timeout."""
    if not (runs := list(_runs(saga.steps, owner))):
        return None
    first, end, form = dice.choices(runs, [end - first for first, end, _ in runs])[0]
    nested = wrap(saga, first, end, form, keeps_timeout=owner == "parent")
    step = nested.steps[first]
    inner = generations > 1 and _nest(dice, step.child, "nobody" if owner == "parent" else owner, generations - 1)
    return replace(nested, steps=_with(nested.steps, first, first + 1, replace(step, child=inner or step.child)))


def _runs(steps, owner):
    """Yield the bounds of each run that can move, with the form of the step that replaces it."""
    count = sum(step.form != "on_compensated" for step in steps)
    point = _point_of(steps)
    for first in range(count):
        starts_at_once = not any(step.form in TIMERS or step.behavior or step.faults for step in steps[:first])
        for end in range(first + 1, count + 1):
            forms = [step.form for step in steps[first:end]]
            if any(step.after is not None for step in steps[first:end]):
                continue
            if not {"parent": end <= point, "child": starts_at_once and end == count, "nobody": True}[owner]:
                continue
            if end <= point:
                yield first, end, "step" if "step" in forms else "read_only"
            elif forms[0] == "retriable":
                yield first, end, "retriable"
            elif first <= point:
                yield first, end, "pivot"
                if end == count:  # a later step could fail, and undo the committed child
                    yield first, end, "step"


def wrap(saga, first, end, form, *, keeps_timeout=False):
    """Return the saga with `steps[first:end]` in a child. A second child undoes those steps once it has committed."""
    steps = saga.steps[first:end]
    timeout_s = LONG_S if keeps_timeout else saga.timeout_s
    child = Saga(f"{saga.name}_kid", steps, timeout_s=timeout_s, policy=saga.policy)
    step = Step("kid", form, child=child)
    if form == "step":
        undos = tuple(_undo_of(each) for each in reversed(steps) if each.form == "step")
        undo_child = Saga(f"{saga.name}_undo", undos, timeout_s=LONG_S) if undos else None
        step = replace(step, undo_child=undo_child, undo="ticket")
    steps = _with(saga.steps, first, end, step)
    keeps_timeout |= any(each.form in TIMERS for each in steps)  # the default leaves its own timers only an hour
    return replace(saga, steps=steps, timeout_s=saga.timeout_s if keeps_timeout else None)


def _undo_of(step):
    kept = {name: getattr(step, name) for name in ("guard", "when", "items", "concurrency")}
    return Step(step.name, "retriable", **kept, retry=step.undo_retry)


def _with(steps, first, end, step):
    return (*steps[:first], step, *steps[end:])

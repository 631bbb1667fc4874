"""Draws small programs whose calls meet faults, for the comparison of releases.

They keep most defaults, because a changed default is what breaks a released program. The oracle cannot run them.
"""

from dataclasses import replace

from tests.verification.plain_asyncio.programs import Fault, Node, Program

BEFORE_PIVOT = {"call": 5, "try_call": 2, "read": 3, "reminder": 1, "optional_read": 1, "optional_reminder": 1}
AFTER_PIVOT = {"retriable": 4, "call": 1, "try_call": 1, "read": 1, "optional_reminder": 1}
DECLARED_BRANCHES = ("sequence", "gather")
FUNCTION_BRANCHES = (*DECLARED_BRANCHES * 2, "task_group", "race", "careless_race", "undo", "savepoint")

FAULTS = {"lost_reply": 4, "lost_request": 3, "down": 3, "busy": 2, "hang": 2, "exception": 1, "miswired": 1}
ACTION_FAULTS = FAULTS | {"refused_connection": 0.6, "broken_connection": 0.6}
STALE_SHARES = {"action": 0.08, "compensation": 0.45, "lookup": 0.2}
"""How often a call's last fault is the `NOT_FOUND` of a lagging replica."""
FAULT_DURATIONS_S = {(0, 0): 12, (0.2, 3): 3, (5, 25): 2, (35, 120): 2}
"""Most faults meet one attempt. The longest outlast the default budget of an action."""
LONG_OUTAGE_S = (400, 5000)
"""In such an outage the backoff grows, and the default budget of a compensation may end."""
CROWD_SIZES = {(20, 100): 3, (101, 130): 6, (200, 400): 1}

RETRY_OPTIONS = ("few_attempts", "short_budget", "initial_delay", "maximum_delay")
GUARANTEE_OPTIONS = ("no_guarantee", "key_guarantee", "idempotency_window")
UNDO_OPTIONS = ("at_most_once", "park", "compensate", "short_compensation_budget")
RARE_OPTIONS = {
    "call": (*RETRY_OPTIONS, *GUARANTEE_OPTIONS, *UNDO_OPTIONS),
    "try_call": (*RETRY_OPTIONS, *GUARANTEE_OPTIONS, *UNDO_OPTIONS),
    "pivot": (*RETRY_OPTIONS, *GUARANTEE_OPTIONS, "at_most_once"),
    "retriable": (*RETRY_OPTIONS, *GUARANTEE_OPTIONS),
}
"""The options that each kind of step with a lasting or compensated effect may take."""


def weighted(random, weights):
    return random.choices(list(weights), list(weights.values()))[0]


def draw_failing_program(random):
    generator = FailingGenerator(random, is_declared=random.random() < 0.35)
    return with_interruptions(random, generator.program())


def draw_parent_program(random):
    generator = FailingGenerator(random, is_declared=random.random() < 0.15)
    return with_interruptions(random, generator.parent())


def draw_crowded_program(random):
    """Draw a program beside other sagas, which all fail for a while at one of its methods."""
    seconds = random.uniform(*weighted(random, {(0.3, 1): 2, (2, 10): 1}))
    fault = Fault("action", random.choice(("busy", "down", "lost_request")), seconds)
    crowd = Node(random.choice(("read", "call")), "crowd", options=(), faults=(fault,))
    return replace(draw_failing_program(random), crowd=crowd, crowd_size=random.randint(*weighted(random, CROWD_SIZES)))


def with_interruptions(random, program):
    abort_s = random.uniform(0, random.choice((2, 30))) if random.random() < 0.12 else None
    crash_s = random.uniform(0, random.choice((2, 30))) if random.random() < 0.08 else None
    return replace(program, abort_s=abort_s, crash_s=crash_s)


class FailingGenerator:
    """Draws sagas of three to five steps."""

    def __init__(self, random, *, is_declared):
        self._random = random
        self._is_declared = is_declared

    def program(self):
        return self._around_pivot("", self._tree("a"))

    def parent(self):
        """Draw a saga whose first step is a child saga.

        Most children meet an unknown outcome and then roll back, because the parent must then judge what is left.
        """
        random = self._random
        child = self._around_pivot("child_", self._step("child_a", weighted(random, BEFORE_PIVOT)))
        if random.random() < 0.7:
            fault = Fault("action", random.choice(("lost_reply", "lost_request", "hang")))
            step = replace(self._step("child_a", "call"), faults=(fault,))
            child = replace(child, before_pivot=step, pivot=replace(child.pivot, outcome="rejected", faults=()))

        kind = "call" if self._is_declared else weighted(random, {"try_call": 3, "call": 1})
        options = ("compensate",) if kind == "try_call" and random.random() < 0.15 else ()
        return self._around_pivot("", Node(kind, "a", options=options, saga=child))

    def _around_pivot(self, prefix, before_pivot):
        random = self._random
        last_kind = "retriable" if self._is_declared else weighted(random, AFTER_PIVOT)
        return Program(
            before_pivot=before_pivot,
            pivot=self._pivot(f"{prefix}pivot"),
            after_pivot=replace(self._step(f"{prefix}b", last_kind), is_required=False),
            is_declared=self._is_declared,
            timeout_s=random.uniform(5, 120) if random.random() < 0.2 else 3 * 3600,
            step_timeout_s=None,
        )

    def _tree(self, name):
        random = self._random
        kind = random.choice(DECLARED_BRANCHES if self._is_declared else FUNCTION_BRANCHES)
        names = [f"{name}{number}" for number in range(random.randint(1, 3))]
        if kind == "savepoint":
            steps = [replace(self._step(each, "call"), kind="savepoint_call", is_required=False) for each in names]
        else:
            steps = [self._step(each, weighted(random, BEFORE_PIVOT)) for each in names]

        if kind.endswith("race") or random.random() < 0.1:
            steps.append(Node("sleep", f"{name}_timer", random.uniform(1, 40)))
        return Node(kind, name, children=tuple(steps))

    def _pivot(self, name):
        """Most pivots are declined without a fault, because the rules for a rollback are the most intricate."""
        random = self._random
        pivot = replace(self._step(name, "pivot"), is_required=True)
        if random.random() < 0.55:
            pivot = replace(pivot, outcome="rejected", faults=())

        # A pivot without a lookup fails `amends check --strict`, which would hide every other warning.
        if self._is_declared and "lookup" not in pivot.options and random.random() < 0.8:
            pivot = replace(pivot, options=(*pivot.options, "lookup"))
        return pivot

    def _step(self, name, kind):
        random = self._random
        seconds = random.uniform(*weighted(random, {(0.02, 0.3): 4, (0.5, 4): 3, (6, 45): 3}))
        options = self._options(kind)
        # The default timeout is 5 s, so the other slow steps never answer in time.
        if seconds > 5 and random.random() < 0.85:
            options.append("long_timeout")

        faults = self._faults("action", weighted(random, {0: 5, 1: 4, 2: 1}))
        if kind in ("call", "try_call"):
            faults += self._faults("compensation", weighted(random, {0: 4, 1: 5, 2: 1}))
        if "lookup" in options:
            faults += self._faults("lookup", weighted(random, {0: 3, 1: 1}))

        return Node(
            kind,
            name,
            seconds,
            outcome="rejected" if random.random() < 0.15 else "done",
            options=tuple(options),
            faults=tuple(faults),
            is_required=kind in ("call", "read", "reminder") and random.random() < 0.8,
        )

    def _options(self, kind):
        random = self._random
        options = []
        if random.random() < 0.3:
            options.append(random.choice(RARE_OPTIONS.get(kind, RETRY_OPTIONS)))
        if kind in RARE_OPTIONS:
            options += weighted(random, {(): 3, ("lookup",): 1, ("lookup", "named"): 3})
        return options

    def _faults(self, direction, count):
        random = self._random
        kinds = [weighted(random, ACTION_FAULTS if direction == "action" else FAULTS) for _ in range(count)]
        if random.random() < STALE_SHARES[direction]:
            kinds.append("stale")

        faults = []
        for kind in kinds:
            may_last = direction == "compensation" or kind in ("down", "busy")
            is_long_outage = may_last and random.random() < 0.12
            bounds_s = LONG_OUTAGE_S if is_long_outage else weighted(random, FAULT_DURATIONS_S)
            faults.append(Fault(direction, kind, random.uniform(*bounds_s)))
        return faults

"""The sagas that an operator retries. The test suite runs `REPAIR_SAMPLE`.

A shape such as "C-P" is a compensatable step and then a pivot. `shapes.Scenario` explains the notation.
"""

from dataclasses import dataclass, replace

from amends_coordinator.core.model.growing_saga import REPLY_INFIX, REPLY_METHOD
from amends_coordinator.core.model.plan import SignalPlan
from amends_coordinator.core.model.states import Guarantee
from tests.verification.model.explore.shapes import FAR_US, Scenario, plan_of

SIGNAL = "card"


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairScenario(Scenario):
    """A saga that an operator may retry at any moment: plainly, from any step, or with a restarted timeout.

    Attributes:
        operator: The operator also resolves the dead letters of actions, and is always right.
        by_hand: That operator first does the work of a rejected step, outside its participant.
        faults: Bounds the rejections, lost replies, crashes and timeouts in one saga. Aborts are free.
        retries: Bounds the operator's retries.
        stops: The saga has a `repair_timeout`.
        function: A saga function asks for each step once those before it have succeeded.
        savepoint: That function compensates its steps after a rejection, and then lets the rejection propagate.
        replies: Its step b answers a question.
    """

    lookup: bool = False
    attempts: int = 1
    faults: int = 1
    retries: int = 1
    by_hand: bool = False
    stops: bool = True
    function: bool = False
    savepoint: bool = False
    replies: bool = False

    def __str__(self):
        return f"repairs {Scenario.__str__(self)}"


def repair_plan_of(scenario):
    """Return the declared plan. A function's steps get the names and methods that the SDK would give them."""
    plan = plan_of(scenario)
    names = {step.name: step.name for step in plan.steps}
    if scenario.function:
        names |= {step.name: f"{SIGNAL}-1" for step in plan.steps if isinstance(step.form, SignalPlan)}
    if scenario.replies:
        names["b"] = f"question{REPLY_INFIX}1"

    steps = []
    for step in plan.steps:
        name = names[step.name]
        action = replace(step.action, method=f"shop.Shop{REPLY_METHOD}") if REPLY_INFIX in name else step.action
        steps.append(replace(step, name=name, action=action, after=tuple(names[other] for other in step.after)))
    return replace(plan, steps=tuple(steps), repair_timeout_us=2 * FAR_US if scenario.stops else 0)


DECLARED = RepairScenario(shape="C-P")
FUNCTION = replace(DECLARED, function=True)
UNGUARDED = replace(DECLARED, shape="C-Q", guarantee=Guarantee.KEY)

REPAIR_SAMPLE = (DECLARED, FUNCTION)
REPAIR_SCENARIOS = (
    *REPAIR_SAMPLE,
    *(
        replace(kind, **options)
        for kind in (DECLARED, FUNCTION)
        for options in (
            {"faults": 2},
            {"retries": 2},
            {"stops": False},
            {"terminate": True},
            {"lookup": True},
            {"attempts": 2, "rounds": 2},
            {"guarantee": Guarantee.KEY},
            {"guarantee": Guarantee.KEY, "operator": True},
            {"guarantee": Guarantee.KEY, "operator": True, "park": True},
            {"operator": True, "by_hand": True},
            {"guarantee": Guarantee.NONE},
            {"shape": "C-C"},
            {"shape": "(C|C)-P"},
            {"shape": "P-R"},
            {"shape": "C-R"},
            {"shape": "C-O", "guarantee": Guarantee.KEY},
            {"shape": "C-W-P"},
        )
    ),
    UNGUARDED,
    replace(DECLARED, shape="U-C"),
    replace(DECLARED, shape="C2-P"),
    replace(DECLARED, shape="C-C-P"),
    replace(DECLARED, shape="C-O~-P"),
    replace(FUNCTION, shape="C-Q-C", replies=True),
    replace(FUNCTION, shape="C-C", savepoint=True),
    replace(FUNCTION, shape="P-C-C", savepoint=True, faults=0, retries=2),
    replace(DECLARED, lookup=True, faults=2),
    replace(DECLARED, guarantee=Guarantee.KEY, faults=2),
)

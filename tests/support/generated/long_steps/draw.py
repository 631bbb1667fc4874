"""Draws sagas with long steps, and the faults that hit them while they work."""

from dataclasses import replace

from tests.support.generated.draw import NODE_CRASHES, Dice
from tests.support.generated.scenario import CallFault, Command, Incident, Scenario

LONG_FORMS = ("step", "pivot", "retriable", "read_only")
INCIDENTS = (*NODE_CRASHES, "redeploy", "redeploy", "ledger_outage", "lose_write_reply", "down", "hold")


def draw_long_scenario(seed):
    dice = Dice(f"{seed} long steps")
    dice.favorite = "key"
    sagas = tuple(_saga(dice, f"s{number}") for number in range(2))
    incidents = (_incident(dice),) if dice.chance(0.5) else ()
    return Scenario(seed, sagas, incidents)


def _moment(dice):
    """A saga with long steps runs for a few seconds."""
    return round(dice.uniform(0, 3), 3)


def _incident(dice):
    kind = dice.choice(INCIDENTS)
    participant = dice.choice(("left", "right")) if kind in ("redeploy", "down") else ""
    return Incident(kind, _moment(dice), dice.randint(1, 14), dice.choice((1, 4, 20)), participant)


def _saga(dice, name):
    saga = dice.saga(name, size=3, troubles=(0, 0, 0.5, 1))
    steps = tuple(_long(dice, step) if _may_be_long(step) and dice.chance(0.7) else step for step in saga.steps)
    command = Command(dice.choice(("abort", "abort", "abort", "terminate")), _moment(dice))
    return replace(saga, steps=steps, commands=dice.maybe(0.5, ((command,),), saga.commands))


def _may_be_long(step):
    is_transaction = step.guard == "barrier" and step.form != "read_only"
    return step.form in LONG_FORMS and step.participant != "legacy" and (step.guard == "key" or is_transaction)


def _long(dice, step):
    """Drop the options that the service of long steps does not offer."""
    step = replace(step, is_long=True, protobuf=False, routing="name", codes="", conflicts=False)
    step = replace(step, lookup=step.lookup and "declared", lookup_retry="", settle_delay_s=None, window_s=None)
    step = replace(step, timeout_s=dice.maybe(0.25, (2,), None), undo_timeout_s=None)
    if step.guard == "barrier":
        return replace(step, undo="declared")

    step = replace(step, polls=dice.choice((1, 3, 6)), undo="declared" if step.undo == "filled" else step.undo)
    step = replace(step, waives_compensation=step.form == "read_only")
    if not step.behavior and dice.chance(0.15):
        step = replace(step, behavior="hang", attempts="first")
    if dice.chance(0.3):
        direction = "compensation" if step.form == "step" and dice.chance(0.2) else "action"
        step = replace(step, faults=(CallFault("cut", direction, dice.choice((1, 2, 8))), *step.faults))
    return step

"""Adds locks to a drawn scenario, and rivals that compete for them."""

from dataclasses import replace

from tests.support.generated.draw_families import Families, slowed
from tests.support.generated.scenario import COMMANDS, Command, Saga, Step

VALUES = ("1", "1", "1", "2", "2", "3")
"""Few values, so that most sagas meet. They are digits, because an integer field must give the same lock."""
LOCK_TIMEOUTS_S = (0, 0, 0.1, 2, 2, 20, 300)


class Locks:
    """Changes the scenario that a `draw.Dice` has drawn."""

    def __init__(self, dice):
        self._dice = dice

    def added_to(self, scenario):
        if any(incident.lost_s for incident in scenario.incidents):  # such sagas must run as they were drawn
            sagas = [replace(self._with_locks(saga), lock_timeout_s=None) for saga in scenario.sagas]
            return replace(scenario, sagas=tuple(sagas))
        dice = self._dice
        rivals = [self._rival(f"r{number}") for number in range(dice.choice((1, 2, 2)))]
        if dice.chance(0.35):
            rivals.append(self._parent("p"))
        sagas = [self._family_with_locks(saga, 0.7) for saga in scenario.sagas]
        return replace(scenario, sagas=(*sagas, *rivals))

    def _rival(self, name):
        """Many rivals keep their locks for seconds, and get a command while they wait or hold them."""
        dice = self._dice
        saga = dice.saga(name, size=2, troubles=(0, 0, 0.5, 1, 2), is_declared=True)
        if saga.steps[0].form != "undo_only" and dice.chance(0.4):
            saga = slowed(saga)
        if dice.chance(0.5):
            command = Command(dice.choice(COMMANDS), dice.choice((0.05, 0.1, 0.5, 3)), dice.choice((1, 20)))
            saga = replace(saga, commands=(command,))
        saga = replace(saga, copies=dice.choice((1, 1, 1, 2, 3)), start_s=dice.choice((0, 0, 0.05, 0.1, 0.3, 1, 3)))
        return self._with_locks(Families(dice).with_extras(saga))

    def _parent(self, name):
        """Few drawn families have a detached child or a fan-out, whose children queue behind their own relatives."""
        dice = self._dice
        child = self._with_locks(Families(dice).child(f"{name}_b", 0))
        items = dice.choice((None, 2))
        if dice.chance(0.5):
            call = Step("b", "retriable", child=child, detached=True, items=items)
            return self._with_locks(Saga(name, (Step("a"), call, Step("c", "sleep", wait_s=1))))
        call = Step("b", child=child, undo="ticket", items=items)
        command = Command(dice.choice(COMMANDS), dice.choice((0.2, 0.5, 1)))
        return Saga(name, (Step("a"), call), commands=dice.maybe(0.5, ((command,),), ()))

    def _family_with_locks(self, saga, probability):
        """Registration refuses locks on a saga that awaits a descendant with locks."""
        steps = []
        for step in saga.steps:
            child = step.child and self._family_with_locks(step.child, 0.4)
            undo_child = step.undo_child and self._family_with_locks(step.undo_child, 0.4)
            steps.append(replace(step, child=child, undo_child=undo_child))
        saga = replace(saga, steps=tuple(steps))
        if saga.awaits_saga_with_locks or not self._dice.chance(probability):
            return saga
        return self._with_locks(saga)

    def _with_locks(self, saga):
        """A client-driven saga cannot have locks."""
        if saga.runs:
            return saga
        dice = self._dice
        forms = dice.choice(("fields", "fields", "fields", "list", "list", "name", "fields list", "list name"))
        if "fields" in forms:
            saga = replace(saga, lock_fields=self._values(dice.choice((1, 1, 2))))
        if "list" in forms:
            saga = replace(saga, lock_list=self._values(dice.choice((0, 1, 2, 2, 3, 3))))
        return replace(saga, locks_name="name" in forms, lock_timeout_s=dice.maybe(0.45, LOCK_TIMEOUTS_S, None))

    def _values(self, count):
        return tuple(self._dice.choices(VALUES, k=count))

"""Decides which sagas an operator may run again. `docs/reference/operations.md` states the rules for users.

A *rerun* is a new saga with the input of a rolled-back one, the *original*. The original is never written. Its rerun
has a derived id and names it in `Links.original`, so the ledger's unique id allows only one rerun of each saga.

Retention cannot allow a second one. It purges the original, which has ended first, before it deletes the rerun.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from amends_coordinator.core.commands import CommandRefusedError, Refusal
from amends_coordinator.core.model.links import Original, derived_id
from amends_coordinator.core.model.plan import SignalPlan, UndoOnlyPlan
from amends_coordinator.core.model.states import SagaState

if TYPE_CHECKING:
    from collections.abc import Iterable

    from amends_coordinator.core.model.ids import SagaId
    from amends_coordinator.core.model.plan import Plan
    from amends_coordinator.core.model.saga import Saga


def rerun_id(original: Saga) -> SagaId:
    """Return the id of a saga's rerun. No step name has a hyphen, so no child has this id."""
    return derived_id(original.id, "re-run", 1)


def link_to(original: Saga) -> Original:
    return Original(saga_id=original.id, created_time=original.created_time)


def is_rerun_of(found: Saga, original: Saga) -> bool:
    return found.links is not None and found.links.original == link_to(original)


def refusal(original: Saga, problem: str) -> CommandRefusedError:
    return CommandRefusedError(Refusal.RERUN_REFUSED, f"saga {original.id} cannot be rerun: {problem}")


def saga_problem(saga: Saga, *, is_purged: bool) -> str:
    """Return why a saga's own state rules out a rerun, or ""."""
    parent = None if saga.links is None else saga.links.parent
    if saga.client is not None:
        problem = "it is client-driven, so only its client knows its steps"
    elif parent is not None:
        problem = f"saga {parent.saga_id} started it, and would not learn the outcome; rerun that saga"
    elif saga.state is not SagaState.COMPENSATED:
        problem = f"it is {saga.state}, not COMPENSATED"
    elif saga.unproven:
        problem = "it is unproven, so one of its effects may remain and would be applied twice"
    elif is_purged:
        problem = "retention has purged its input"
    elif saga.attention_required:
        problem = "it has an open dead letter; retry or resolve that first"
    elif not saga.finished:
        problem = "its on_compensated steps have not finished; try again when they have"
    else:
        problem = ""
    return problem


def family_problem(plans: Iterable[Plan]) -> str:
    """Return why the sagas of a definition need more than their input, or "". `plans` includes its descendants."""
    for plan in plans:
        for step in plan.steps:
            place = f"step {step.name} of {plan.name} (version {plan.version})"
            if isinstance(step.declared.form, UndoOnlyPlan):
                return f"{place} is undo_only, and a rerun would not repeat the work that it undoes"
            if isinstance(step.declared.form, SignalPlan):
                return f"{place} waits for a signal, and its sender does not know the new saga's id"
    return ""

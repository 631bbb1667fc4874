"""Lays out a saga's steps: dependencies run left to right, and parallel steps share a column."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from amends._timeline import intent_state
from amends.cli.console.rendering import label, word
from amends.v1.saga_definition_pb2 import SagaDefinition
from amends.v1.saga_pb2 import DIRECTION_ACTION, DIRECTION_COMPENSATION, RESOLUTION_UNDONE_BY_HAND, Intent, Saga

CLIENT_COLUMNS = 6
_UNDO_STATES = {
    Intent.STATE_SUCCEEDED: "COMPENSATED",
    Intent.STATE_RESOLVED: "COMPENSATED",
    Intent.STATE_NOTHING_TO_UNDO: "NOTHING_TO_UNDO",
    Intent.STATE_PARKED: "COMPENSATION_FAILED",
    Intent.STATE_DROPPED: "DROPPED",
}
_URGENT_FIRST = ("COMPENSATION_FAILED", "PARKED", "COMPENSATING", "REJECTED", "PENDING", "COMPENSATED")


@dataclass(frozen=True, slots=True)
class Node:
    name: str
    kind: str
    state: str
    column: int
    row: int
    after: tuple[str, ...] = ()


def step_states(saga: Saga) -> dict[str, str]:
    """Return the state of each started step. A compensation overrides its action."""
    states = {
        each.step: "COMPENSATED" if each.resolution == RESOLUTION_UNDONE_BY_HAND else intent_state(each)
        for each in saga.intents
        if each.direction == DIRECTION_ACTION
    }
    undos = (each for each in saga.intents if each.direction == DIRECTION_COMPENSATION)
    return states | {each.step: _UNDO_STATES.get(each.state, "COMPENSATING") for each in undos}


def layout(definition: SagaDefinition, saga: Saga) -> dict[str, Node]:
    """Place each step. A fan-out is one node, in the state of its most urgent item."""
    states = step_states(saga)
    if saga.client_driven:  # the client's code holds the dependencies, so there are no edges
        return {
            name: Node(name, f"Step {n + 1}", state, n % CLIENT_COLUMNS, n // CLIENT_COLUMNS)
            for n, (name, state) in enumerate(states.items())
        }
    nodes: dict[str, Node] = {}
    for steps, role in ((definition.steps, ""), (definition.on_compensated, "After rollback")):
        top, used = max((node.row + 1 for node in nodes.values()), default=0), Counter[int]()
        for step in steps:
            after = tuple(name for name in step.after if name in nodes)
            column = max((nodes[name].column + 1 for name in after), default=0)
            special = (name for name in ("signal", "sleep", "poll", "for_each") if step.HasField(name))
            kind = role or label(next(special, word(step, "kind")))
            state = states.get(step.name, "NOT_STARTED" if saga.saga_id else "")
            if items := [each for name, each in states.items() if name.startswith(f"{step.name}.")]:
                kind, state = f"{kind} × {len(items)}", next((each for each in _URGENT_FIRST if each in items), state)
            nodes[step.name] = Node(step.name, kind, state, column, top + used[column], after)
            used[column] += 1
    return nodes

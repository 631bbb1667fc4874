"""Refuses a `Command` or an `update_state` at a pause if LangGraph would lose a value or a task through it.

LangGraph drops a node that `Command(goto=...)` or `Send` scheduled, `as_node` drops the branches beside its node, and
`as_node=END` drops every node. A conditional edge may drop a node only if no question is pending.

An edit with a waiting node as `as_node` stands in for that node's tasks. While a question is pending, it stands in for
one task, so several need `bulk_update_state`. Such an edit is refused for an `@entrypoint` and for the node that ran
last, because an edit without `as_node` looks the same.

The task of a `Send` has its own input, so an `update` is refused while one waits. A tool call of `create_react_agent`
accepts an update, unless it changes or answers that call, or the tool gets the state or a `ToolRuntime`, or has a
`wrap_tool_call`.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, cast

from langgraph.channels import LastValue
from langgraph.pregel import Pregel

from amends.langgraph._internals import (
    COMMAND_TASK,
    apply_update,
    empty_tasks,
    has_edit_of_other_node,
    is_current_tool_call,
    last_node,
    routed_nodes,
    sends,
    sent_nodes,
    update_pairs,
    waiting_tasks,
)
from amends.langgraph._tasks.records import Record, node_of
from amends.langgraph._tasks.run_state import CLAIM_NOTE
from amends.langgraph._thread import GraphRunError
from amends.langgraph._thread.checkpoints import checkpoint_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from langgraph.checkpoint.base import CheckpointTuple
    from langgraph.types import Command, StateSnapshot

    from amends.langgraph._thread.checkpoints import Thread


class Edits:
    """The checks of one call.

    Attributes:
        breakpoint: The id of the latest edit that has scheduled a new node behind a breakpoint, or "".
    """

    def __init__(self, graph: Pregel[Any, Any, Any, Any], thread: Thread, saga_id: str, before: Any) -> None:
        """`before` is the call's `interrupt_before`."""
        self._graph = graph
        self._thread = thread
        self._saga_id = saga_id
        self._before = before
        self.breakpoint = ""

    async def check_update(self, state: StateSnapshot, command: Command[Any], subgraphs: Iterable[str]) -> None:
        """Refuse an `update` that is invalid, or that a waiting task would ignore. LangGraph would store it first."""
        graph = self._graph
        keys = {key for key, _ in update_pairs(command)}
        checkpoint = cast("CheckpointTuple", await self._thread.get("", checkpoint_of(state.config)))
        if unknown := keys - set(cast("Any", graph).channels):
            raise GraphRunError(f"the graph's state has no key {_names(unknown)}; put the value in the answer")
        try:
            values = apply_update(graph, state, checkpoint, command)
        except Exception as error:
            raise GraphRunError(
                "the update does not fit the state's schema, or sets a key without a reducer that was already set in "
                "this superstep; correct it, put the value in the answer, or call update_state"
            ) from error
        started = {node_of(namespace.partition("|")[0]) for namespace in subgraphs}
        for name in {task.name for task in state.tasks if task.result is None}:
            node = graph.nodes[name].bound
            if not all(is_current_tool_call(node, send, values) for send in sends(checkpoint) if send.node == name):
                raise GraphRunError(
                    f"{name} has its input from a Send, and would ignore this update; "
                    "put the value in the answer, or call update_state and resume with None"
                )
            if name in started and isinstance(node, Pregel) and (own := keys & set(cast("Any", node).channels)):
                raise GraphRunError(
                    f"the paused subgraph {name} has its own copy of {_names(own)}, and would ignore this update; "
                    "put the value in the answer, or call update_state on the subgraph's config"
                )

    async def check(self, namespace: str) -> None:
        """Refuse a graph or a subgraph from which `update_state` has dropped a task, a result or an update."""
        lineage = await self._thread.edits(namespace)
        if len(lineage) == 1:
            return
        path = "|".join(node_of(part) for part in namespace.split("|") if not part.isdigit())
        graph: Any = dict(cast("Any", self._graph).get_subgraphs(recurse=True)).get(path, self._graph)
        if unknown := routed_nodes(key for _, key, _ in lineage[1].pending_writes or ()) - set(graph.nodes):
            raise GraphRunError(f"the graph has no node {_names(unknown)}; call update_state with another goto")
        states = [await self._graph.aget_state(saved.config) for saved in lineage]
        if lost := await self._lost_tasks(graph, lineage, states):
            remedy = (
                f"repeat the edit on checkpoint {lineage[-1].checkpoint['id']} with Command(update=..., goto=...) as "
                "its values, to schedule these nodes again, or abort the saga"
                if hasattr(graph, "builder")
                else "an edit ends an @entrypoint, so abort the saga, and pass new values in an answer"
            )
            raise GraphRunError(
                f"the graph was waiting for {_names(lost)}, whose task or result update_state has dropped; {remedy}"
            )
        if not namespace:
            self._check_updates(lineage)
        nodes = {task.name for task in states[0].tasks}
        await self._check_restarts(namespace, lineage[-1], nodes)
        before = (not namespace and self._before) or graph.interrupt_before_nodes
        if any(before == "*" or node in before for node in nodes - {task.name for task in states[-1].tasks}):
            self.breakpoint = max(self.breakpoint, lineage[0].checkpoint["id"])

    async def _lost_tasks(self, graph: Any, lineage: list[CheckpointTuple], states: list[StateSnapshot]) -> set[str]:
        """Return the nodes that have lost a task or its result, unless an edit stands in for them or reroutes them."""
        # `as_node=name` stores a result for a task that has not run, unless it forks or writes nothing. It also gives
        # a node an empty first entry in `versions_seen`, which `as_node=END` does only for a `Send`.
        seen, seen_before = (saved.checkpoint["versions_seen"] for saved in (lineage[0], lineage[-1]))
        named = {node for node in seen if not seen[node] and node not in seen_before}
        records = [Record(*note) for note in await self._thread.notes(CLAIM_NOTE)]
        ran = {record.task.rpartition(":")[2] for record in records if not record.failed}
        waiting = Counter[str]()
        replaced = Counter[str]()
        for checkpoint, state in zip(lineage[1:], states[1:], strict=True):
            before = [task for task in state.tasks if task.id not in empty_tasks(checkpoint)]
            waiting |= Counter(task.name for task in before)
            replaced |= Counter(task.name for task in before if task.result is not None and task.id not in ran)
            named -= sent_nodes(checkpoint)
        default = last_node(lineage[-1])  # an edit without `as_node` is not meant to stand in for a node
        kept = [node for node in (replaced | Counter(named)).elements() if default not in (node, None)]
        lost = set(waiting - Counter([*kept, *(task.name for task in states[0].tasks)]))
        if not lost or any(map(waiting_tasks, lineage)):
            return lost
        # No question is pending. An edit as the last node runs its conditional edge again, but not its `goto`.
        if lineage[-1].parent_config and not named and all(map(has_edit_of_other_node, lineage[1:])):
            gotos = {record.task.rpartition(":")[2] for record in records if record.has_goto}
            last = (await self._graph.aget_state(lineage[-1].parent_config)).tasks
            if last and all(task.name == default and task.id not in gotos for task in last):
                return set() if hasattr(graph, "builder") and graph.builder.branches.get(default) else lost
        return lost - set(kept)

    def _check_updates(self, lineage: list[CheckpointTuple]) -> None:
        """Refuse an edit that has dropped the `update` of a `Command`, unless an edit has written it again."""
        channels = cast("Any", self._graph).channels
        later = set[object]()
        lost = set[str]()
        digest = self._thread.digest
        for checkpoint in lineage[1:]:
            writes = [
                (task == COMMAND_TASK, key, isinstance(channels[key], LastValue) or digest(_without_ids(value)))
                for task, key, value in checkpoint.pending_writes or ()
                if key in self._graph.stream_channels_list
            ]
            later |= {(key, value) for is_command, key, value in writes if not is_command}
            lost |= {key for _, key, value in writes if (key, value) not in later}
        if lost:
            raise GraphRunError(
                f"update_state has dropped the update of {_names(lost)} that a Command made at this pause; "
                "call update_state with that update, and resume with None"
            )

    async def _check_restarts(self, namespace: str, edited: CheckpointTuple, nodes: set[str]) -> None:
        """Refuse an edit that restarts a subgraph with `checkpointer=True`. Its reducers would count twice."""
        for name, head in (await self._thread.heads(self._saga_id)).items():
            is_inside = head.metadata.get("parents", {}).get(namespace) == edited.checkpoint["id"]
            if is_inside and ":" not in name and nodes.intersection(name.split("|")):
                raise GraphRunError(
                    f"after update_state, subgraph {name!r} with checkpointer=True would start again on the state that "
                    "it has already changed; abort the saga, and call update_state only on the subgraph's config"
                )


def _without_ids(write: object) -> object:
    """LangGraph gives a random id to each message in a write."""
    if isinstance(write, list):
        return [_without_ids(element) for element in cast("list[object]", write)]
    return {**cast("dict[str, object]", write), "id": None} if isinstance(write, dict) else write


def _names(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))

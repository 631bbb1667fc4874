"""Removes undone work from a thread, so that the next saga does not build on it.

The root graph and each subgraph with `checkpointer=True` get a fork, as `update_state(as_node="__copy__")` writes one.
The checkpoints of the failed run stay in the thread's history.

If the coordinator no longer knows a saga, it counts as rolled back unless its commit had begun. Every requested step of
such a saga counts as undone, and so does every step of a rollback that has not finished. An undone step that another
client added counts as requested right after the input. If the failed saga's first checkpoint was deleted, the fork is
empty. A fork's metadata has the id of the saga that rolled back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Sequence
from itertools import pairwise
from typing import Any, cast
from uuid import UUID

from langgraph.checkpoint.base import CheckpointTuple, copy_checkpoint

from amends.langgraph._internals import (
    SENDS_CHANNEL,
    command_writes,
    fork_metadata,
    is_from_caller,
    open_tool_calls,
    triggers,
)
from amends.langgraph._thread.checkpoints import SAGA_KEY, UNDONE_KEY, Thread, checkpoint_of, recorded

NOTHING_UNDONE = "~"
"""Sorts after every checkpoint id."""


async def restore(
    thread: Thread, cutoff_of: Callable[[str], Awaitable[str | None]], keys: Container[str], namespace: str = ""
) -> None:
    """Fork a graph if its latest sagas have rolled back. Safe to repeat.

    Args:
        thread: The thread of the new saga.
        cutoff_of: Returns the id of a saga's last checkpoint before any undone step, or None if it has not rolled back.
        keys: The keys without a reducer. The caller's later writes to them stay.
        namespace: The graph's namespace.
    """
    cutoffs = dict[str, str]()
    path = list[CheckpointTuple]()
    base = await thread.get(namespace)
    while base is not None and UNDONE_KEY not in base.metadata and not (cutoffs and _is_plain_run(base)):
        if (saga_id := recorded(base, SAGA_KEY)) and saga_id not in cutoffs:
            if (cutoff := await cutoff_of(saga_id)) is None:
                break
            cutoffs[saga_id] = cutoff
        path.append(base)
        base = await thread.saver.aget_tuple(base.parent_config) if base.parent_config else None
    if not cutoffs:
        return
    for name in {name for cutoff in cutoffs if not namespace for name in await thread.heads(cutoff)}:
        if name and ":" not in name:  # before the root graph, so that a repeat finds the subgraph after a crash
            await restore(thread, cutoff_of, (), name)
    while SAGA_KEY not in path[-1].metadata:
        path.pop()
    path.reverse()
    head = path[-1].checkpoint
    end = next((n for n, saved in enumerate(path) if _is_plain_run(saved)), len(path))
    start, values = _before_undone_work(path[:end], min(cutoffs.values()), keys, is_root=not namespace)
    if path[end:]:  # `graph.ainvoke` has continued from the undone work
        start = path[-1]
        undone = path[end - 1].checkpoint["channel_values"]
        values = _revert(thread, head["channel_values"], undone, values)
        given = _caller_writes(path[end:], keys)
        values |= {key: head["channel_values"][key] for key in given.keys() & head["channel_values"]}
    fork = copy_checkpoint(start.checkpoint)
    stored = start.checkpoint["channel_values"]
    fork["channel_values"] = values = {k: v for k, v in values.items() if k not in (*triggers(start), SENDS_CHANNEL)}
    version = thread.saver.get_next_version(max(head["channel_versions"].values(), default=None), None)
    changed: dict[str, Any] = {k: version for k in stored | values if stored.get(k, ...) is not values.get(k, ...)}
    fork["channel_versions"].update(changed)
    # The id follows that of the head directly, so a duplicate start writes the same fork and hides no later checkpoint.
    fork["id"] = str(UUID(int=UUID(head["id"]).int + 1))
    metadata = cast("Any", {**fork_metadata(start), UNDONE_KEY: next(iter(cutoffs))})
    await thread.saver.aput(thread.at(checkpoint_of(start.parent_config or {}), namespace), fork, metadata, changed)


def _is_plain_run(checkpoint: CheckpointTuple) -> bool:
    return SAGA_KEY not in checkpoint.metadata and checkpoint.metadata.get("source") != "update"


def _before_undone_work(
    path: Sequence[CheckpointTuple], cutoff: str, keys: Container[str], *, is_root: bool
) -> tuple[CheckpointTuple, dict[str, Any]]:
    """Return the last checkpoint up to `cutoff` with no unanswered tool call, and its values with the later edits."""
    start = 1 if is_root and path[1:] and is_from_caller(path[1], path[0]) else 0  # a subgraph's input is a node's work
    calls = set[str | None]()
    for number, (parent, saved) in enumerate(pairwise(path), 1):
        if not (calls := open_tool_calls(parent, calls)) and saved.checkpoint["id"] <= cutoff:
            start = number
    is_pruned = path[0].checkpoint["id"] > cutoff and path[0].metadata.get("source") != "input"
    values = {} if is_pruned else path[start].checkpoint["channel_values"]
    return path[start], values | _caller_writes(path[start:], keys)


def _caller_writes(path: Sequence[CheckpointTuple], keys: Container[str]) -> dict[str, Any]:
    """Return what inputs, `update_state` and `Command` have written to `keys` since the first checkpoint."""
    edits = dict(command_writes(path[0]))
    for parent, each in pairwise(path):
        before = parent.checkpoint["channel_versions"]
        after = each.checkpoint["channel_versions"]
        values = each.checkpoint["channel_values"] if is_from_caller(each, parent) else {}
        edits |= {key: values[key] for key in values if after.get(key) != before.get(key)} | dict(command_writes(each))
    return {key: edits[key] for key in edits if key in keys}


def _revert(thread: Thread, latest: dict[Any, Any], undone: dict[Any, Any], earlier: dict[Any, Any]) -> dict[Any, Any]:
    """Return `latest` with the `earlier` value wherever it still has the `undone` one, also within dicts and lists."""
    values = latest.copy()
    for key in latest.keys() & undone.keys():
        now = latest[key]
        old = undone[key]
        kinds = {type(cast("object", value)) for value in (now, old, earlier.get(key, old))}
        if thread.digest(now) == thread.digest(old):
            if key in earlier:
                values[key] = earlier[key]
            else:
                del values[key]
        elif kinds == {dict}:
            values[key] = _revert(thread, now, old, earlier.get(key, {}))
        elif kinds == {list} and thread.digest(now[: len(old)]) == thread.digest(old):
            values[key] = earlier.get(key, []) + now[len(old) :]
    return values

"""Removes undone work from a thread, so that the next saga does not build on it.

The root graph and each subgraph with `checkpointer=True` get a fork, as `update_state(as_node="__copy__")` writes one.
The checkpoints of the failed run stay in the thread's history.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container
from itertools import pairwise
from typing import Any, cast
from uuid import UUID

from langgraph.checkpoint.base import CheckpointTuple, copy_checkpoint

from amends.langgraph._internals import SENDS_CHANNEL, command_writes, fork_metadata, is_from_caller, triggers
from amends.langgraph._thread.checkpoints import SAGA_KEY, UNDONE_KEY, Thread, checkpoint_of, recorded

_SagaTest = Callable[[str], Awaitable[bool]]


async def restore(
    thread: Thread, has_rolled_back: _SagaTest, has_undone: _SagaTest, keys: Container[str], namespace: str = ""
) -> None:
    """Fork a graph if its latest sagas have rolled back. The caller's later writes to `keys` stay. Safe to repeat."""
    undone, path, count, base = dict[str, bool](), list[CheckpointTuple](), 1, await thread.get(namespace)
    while base is not None and (SAGA_KEY in base.metadata or base.metadata.get("source") == "update"):
        if (saga_id := recorded(base, SAGA_KEY)) and saga_id not in undone:
            if not await has_rolled_back(saga_id):
                break
            undone[saga_id] = await has_undone(saga_id)
        path.append(base)
        count = len(path) if undone.get(saga_id) else count
        base = await thread.saver.aget_tuple(base.parent_config) if base.parent_config else None
    if not undone:
        return
    for name in {name for each in undone if not namespace for name in await thread.heads(each)}:
        if name and ":" not in name:  # before the root graph, so that a repeat finds the subgraph after a crash
            await restore(thread, has_rolled_back, has_undone, (), name)
    head, path = path[0].checkpoint, path[:count][::-1]  # from the input of the oldest saga that has undone a step
    is_pruned = any(undone.values()) and path[0].metadata.get("source") != "input"
    if not namespace and path[1:] and is_from_caller(path[1], path[0]):  # a subgraph's input comes from a node
        del path[0]
    start, edits = path[0], dict(command_writes(path[0]))
    for parent, each in pairwise(path):
        before, after = parent.checkpoint["channel_versions"], each.checkpoint["channel_versions"]
        values = each.checkpoint["channel_values"] if is_from_caller(each, parent) else {}
        edits |= {key: values[key] for key in values if after.get(key) != before.get(key)} | dict(command_writes(each))
    fork, edits = copy_checkpoint(start.checkpoint), {key: edits[key] for key in edits if key in keys}
    dropped = fork["channel_values"].keys() & (
        fork["channel_values"] if is_pruned else {*triggers(start), SENDS_CHANNEL}
    )
    version = thread.saver.get_next_version(max(head["channel_versions"].values(), default=None), None)
    changed: dict[str, Any] = dict.fromkeys([*dropped, *edits], version)
    fork["channel_versions"].update(changed)
    fork["channel_values"] = {key: value for key, value in fork["channel_values"].items() if key not in dropped} | edits
    # The id follows that of the head directly, so a duplicate start writes the same fork and hides no later checkpoint.
    fork["id"] = str(UUID(int=UUID(head["id"]).int + 1))
    metadata = cast("Any", {**fork_metadata(start), UNDONE_KEY: next(iter(undone))})
    await thread.saver.aput(thread.at(checkpoint_of(start.parent_config or {}), namespace), fork, metadata, changed)

"""Returns a thread to its state from before a rollback, so that the next saga does not build on undone work.

The root graph and each subgraph with `checkpointer=True` get a fork, as `update_state(as_node="__copy__")` writes one.
The checkpoints of the failed run stay in the thread's history.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast
from uuid import UUID

from langgraph.checkpoint.base import copy_checkpoint, empty_checkpoint

from amends.langgraph._internals import fork_metadata, has_stopped_task
from amends.langgraph._thread.checkpoints import SAGA_KEY, UNDONE_KEY, checkpoint_of, recorded

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from amends.langgraph._thread.checkpoints import Thread


async def restore(
    thread: Thread, has_rolled_back: Callable[[str], Awaitable[bool]], keys: Iterable[str], namespace: str = ""
) -> None:
    """Fork a graph from before its latest sagas, if they have rolled back. This is safe to repeat.

    Args:
        thread: The thread of the new saga.
        has_rolled_back: Takes the id of a saga.
        keys: The state keys that keep the value of an `update_state` after the failed run.
        namespace: The graph. The root graph restores its subgraphs first, so that a repeat finds them after a crash.
    """
    head = base = await thread.get(namespace)
    undone, last, start = list[str](), None, None
    while base is not None and (SAGA_KEY in base.metadata or base.metadata.get("source") == "update"):
        if (saga_id := recorded(base, SAGA_KEY)) and saga_id not in undone:
            if not await has_rolled_back(saga_id):
                break
            undone.append(saga_id)
        last = last or (base if saga_id or has_stopped_task(base) else None)
        base = await thread.saver.aget_tuple(base.parent_config) if base.parent_config else None
        start = base if saga_id else start  # an edit from before the saga stays
    if head is None or last is None or not undone:
        return
    for name in {name for each in undone if not namespace for name in await thread.heads(each)}:
        if name and ":" not in name:  # no other saga uses a namespace with a task id
            await restore(thread, has_rolled_back, (), name)
    fork = copy_checkpoint(start.checkpoint) if start else empty_checkpoint()
    # The id follows that of the head directly, so a duplicate start writes the same fork and hides no later checkpoint.
    fork.update({"id": str(UUID(int=UUID(head.checkpoint["id"]).int + 1)), "v": head.checkpoint["v"]})
    values, versions = head.checkpoint["channel_values"], head.checkpoint["channel_versions"]
    for key in keys:
        if key in values and versions.get(key) != last.checkpoint["channel_versions"].get(key):
            fork["channel_values"][key], fork["channel_versions"][key] = values[key], versions[key]
    parent_id = checkpoint_of(start.parent_config or {}) if start else None
    metadata = cast("Any", {**fork_metadata(start), UNDONE_KEY: undone[0]})
    await thread.saver.aput(thread.at(parent_id, namespace), fork, metadata, {})

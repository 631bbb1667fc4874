"""What the adapter reads from a LangGraph thread, and the notes that it keeps there.

Checkpoint metadata names the saga. A note is a pending write under a task id that no task has, which LangGraph stores
with its checkpoint and otherwise ignores.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING, Any, cast
from uuid import NAMESPACE_OID, uuid5

from langgraph.checkpoint.base import BaseCheckpointSaver

from amends.errors import AmendsError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from langchain_core.runnables import RunnableConfig
    from langgraph.checkpoint.base import CheckpointTuple

SAGA_KEY = "amends_saga_id"
STEP_NOTE, ANSWER_NOTE, FAILURE_NOTE = "amends_step", "amends_answer", "amends_failure"
STORE_POLL_S, STORE_TIMEOUT_S = 0.01, 60.0


class GraphRunError(AmendsError):
    """`run_graph` or a node did something that could make the saga's outcome false. The message says what to change."""


class Thread:
    """One thread of a graph's checkpointer."""

    def __init__(self, checkpointer: object, config: RunnableConfig) -> None:
        if not isinstance(checkpointer, BaseCheckpointSaver):
            raise GraphRunError("compile the graph with a checkpointer: only its checkpoints show that it has ended")
        self._saver: BaseCheckpointSaver[Any] = checkpointer
        if (thread_id := config.get("configurable", {}).get("thread_id")) is None:
            raise GraphRunError('config needs {"configurable": {"thread_id": ...}}')
        self.id, self._stored = str(thread_id), ""

    def at(self, checkpoint_id: str | None = None) -> RunnableConfig:
        """Return the config of a checkpoint of the root graph. The default is the latest."""
        chosen = {} if checkpoint_id is None else {"checkpoint_id": checkpoint_id}
        return {"configurable": {"thread_id": self.id, "checkpoint_ns": "", **chosen}}

    def digest(self, value: object) -> str:
        return hashlib.sha256(self._saver.serde.dumps_typed(value)[1]).hexdigest()[:16]

    async def latest_of(self, saga_id: str) -> CheckpointTuple | None:
        """Return the latest checkpoint that a run of this saga wrote."""
        found = [each async for each in self._saver.alist(self.at(), filter={SAGA_KEY: saga_id}, limit=1)]
        return found[0] if found else None

    async def origin(self) -> CheckpointTuple | None:
        """Walk back from the latest checkpoint to one that names a saga. Those of `update_state` name none."""
        current: RunnableConfig | None = self.at()
        while current is not None and (found := await self._saver.aget_tuple(current)) is not None:
            if SAGA_KEY in found.metadata:
                return found
            current = None if found.metadata.get("source") == "input" else found.parent_config
        return None

    async def note_step(self, checkpoint_id: str, task: str, step: str) -> None:
        """Record that a task, which runs from this checkpoint, is about to request a step.

        This waits until LangGraph has stored the checkpoint, so that a kill restarts the task and nothing before it.
        """
        async with asyncio.timeout(STORE_TIMEOUT_S):
            while checkpoint_id != self._stored and await self._saver.aget_tuple(self.at(checkpoint_id)) is None:  # noqa: ASYNC110 - a checkpointer has no event
                await asyncio.sleep(STORE_POLL_S)
        self._stored = checkpoint_id
        await self._note(checkpoint_id, STEP_NOTE, f"{step} {task}", [task, step])

    async def requested_steps(self) -> list[list[str]]:
        """Return the task and the step of each request that earlier runs made from the latest checkpoint."""
        return await self._notes(None, STEP_NOTE)

    async def note_failure(self, saga_id: str, reason: str) -> None:
        """Record that the saga must roll back, in case the coordinator cannot be told."""
        if (latest := await self._saver.aget_tuple(self.at())) is not None:
            await self._note(latest.checkpoint["id"], FAILURE_NOTE, saga_id, [saga_id, reason])

    async def noted_failure(self, saga_id: str) -> str:
        return next((reason for saga, reason in await self._notes(None, FAILURE_NOTE) if saga == saga_id), "")

    async def claim_answers(self, checkpoint_id: str, answers: Mapping[str, object]) -> None:
        """Let the first answer to an interrupt win. LangGraph would run both, and one saga would get both branches."""
        digests = {key: self.digest(answer) for key, answer in answers.items()}
        for key, digest in digests.items():
            await self._note(checkpoint_id, ANSWER_NOTE, key, [key, digest])
        if any(digests.get(key, first) != first for key, first in await self._notes(checkpoint_id, ANSWER_NOTE)):
            raise GraphRunError("another run has given this interrupt a different answer; repeat that one, or abort")

    async def _note(self, checkpoint_id: str, kind: str, key: str, value: list[str]) -> None:
        """A checkpointer keeps the first write of a task id."""
        task_id = str(uuid5(NAMESPACE_OID, f"{kind} {key}"))
        await self._saver.aput_writes(self.at(checkpoint_id), [(kind, value)], task_id)

    async def _notes(self, checkpoint_id: str | None, kind: str) -> list[list[str]]:
        found = await self._saver.aget_tuple(self.at(checkpoint_id))
        writes = (found.pending_writes if found else None) or ()
        return [value for _, channel, value in writes if channel == kind]


def recorded(checkpoint: CheckpointTuple | None, key: str) -> str:
    """Return one of the adapter's metadata values, or ""."""
    return "" if checkpoint is None else str(checkpoint.metadata.get(key, ""))


def checkpoint_of(config: RunnableConfig) -> str | None:
    return cast("str | None", config.get("configurable", {}).get("checkpoint_id"))

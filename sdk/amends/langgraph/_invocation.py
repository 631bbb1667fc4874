"""Checks one call of `run_graph` against its thread, so that the graph's state and the saga's steps stay in step."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID, uuid4

from langchain_core.runnables.config import merge_configs
from langgraph.channels import LastValueAfterFinish, NamedBarrierValue, NamedBarrierValueAfterFinish
from langgraph.errors import is_invalid_resume
from langgraph.types import Command

from amends._client.session import is_open
from amends.errors import SagaNotFoundError
from amends.langgraph._thread import (
    SAGA_KEY,
    STORE_POLL_S,
    GraphRunError,
    Thread,
    checkpoint_of,
    lost_node_error,
    lost_nodes,
    recorded,
)

if TYPE_CHECKING:
    from langchain_core.callbacks import BaseCallbackHandler
    from langchain_core.runnables import RunnableConfig
    from langgraph.checkpoint.base import CheckpointTuple
    from langgraph.pregel import Pregel
    from langgraph.types import StateSnapshot

    from amends._client.client import SagaClient
    from amends.v1.saga_pb2 import Saga

THREAD_LABEL, INPUT_LABEL = "langgraph.thread", "langgraph.input"
ANSWER_NOTE, UPDATE_NOTE, BREAKPOINT_NOTE = "amends_answer", "amends_update", "amends_breakpoint"
INVALID_NOTE = "amends_invalid_answer"
COMMAND_TASK, RESUME_CHANNEL = str(UUID(int=0)), "__resume__"
"""A checkpoint holds the writes of a `Command` input under this task id, and its answer in this channel."""
UPDATE_WAIT_S = 5.0
"""How long a repeat waits for the first run to store a command. After that, the first run counts as crashed."""
INTERRUPT_ID = re.compile("[0-9a-f]{32}")
"""LangGraph takes a dict as answers by id if all its keys have this form."""
TIME_TRAVEL = "time travel is refused: the saga's steps would not match the fork; abort the saga and start a new one"


class Invocation:
    """One call of a graph.

    Attributes:
        labels: What a repeated start must match.
        stays_paused: Whether the call repeats an earlier one and must not pass an interrupt or a breakpoint.
    """

    def __init__(
        self,
        graph: Pregel[Any, Any, Any, Any],
        given: object,
        config: RunnableConfig,
        saga_id: str,
        options: dict[str, Any],
    ) -> None:
        self._graph, self._config, self._saga_id, self._options = graph, config, saga_id, options
        self._starts, self.stays_paused = not (given is None or isinstance(given, Command)), False
        self._input: Any = given
        self._typed_answers: dict[str, str] = {}
        self._own: CheckpointTuple | None = None
        self.thread = Thread(getattr(graph, "checkpointer", None), merge_configs(graph.config, config), saga_id)
        self.labels = {THREAD_LABEL: self.thread.id[:256]}
        if self._starts:
            self.labels[INPUT_LABEL] = self.thread.digest(self._input)

    @property
    def is_new(self) -> bool:
        """Whether the thread has no checkpoint of this saga."""
        return self._own is None

    def recorded(self, key: str) -> str:
        """Return a metadata value of the saga's last run."""
        return recorded(self._own, key)

    async def inspect(self, client: SagaClient) -> None:
        """Refuse a call that does not fit the thread. This comes before the saga is created."""
        thread, address = self.thread, self._config.get("configurable", {})
        if address.get("checkpoint_ns") or (
            checkpoint_of(self._config) not in (None, checkpoint_of((await self.state(latest=True)).config))
        ):
            raise GraphRunError(TIME_TRAVEL)
        self._own = await thread.latest_of(self._saga_id)
        if self._own is not None:
            return
        latest, owner = await thread.get(), recorded(await thread.origin(), SAGA_KEY)
        if not self._starts:
            holder = f"belongs to saga {owner!r}" if owner else "was not started by run_graph"
            raise GraphRunError(f"saga {self._saga_id!r} cannot resume thread {thread.id!r}, which {holder}")
        with suppress(SagaNotFoundError):
            if owner not in ("", self._saga_id) and is_open(await client.get(owner)):
                raise GraphRunError(f"thread {thread.id!r} still has the open saga {owner!r}; resume or abort it first")
        if latest is not None and owner != self._saga_id and (waiting := self._leftover_triggers(latest)):
            raise GraphRunError(
                f"an earlier run on thread {thread.id!r} has left a join or a deferred node waiting "
                f"({', '.join(waiting)}), which this saga would inherit; use a new thread_id"
            )

    def check_saga(self, saga: Saga) -> None:
        """Refuse a saga that another thread or input began. One from `client.attach` has no labels to compare."""
        if THREAD_LABEL in saga.labels:
            fits = all(saga.labels.get(label) == value for label, value in self.labels.items())
        else:
            fits = is_open(saga) if self.is_new else not self._starts
        if not fits:
            raise GraphRunError(
                f"saga {self._saga_id!r} was begun with another thread or input; "
                "resume it on its thread with a Command or None, or use a new saga_id"
            )

    async def prepare(self) -> None:
        """Turn the input for a thread that already runs this saga into one that is safe to repeat."""
        if self._own is None:
            return
        if not await self.owns_thread():
            raise GraphRunError(f"thread {self.thread.id!r} was forked or restarted outside run_graph; {TIME_TRAVEL}")
        if not await self.thread.inputs():
            raise GraphRunError(
                f"the saga's first checkpoint was deleted from thread {self.thread.id!r}; abort the saga"
            )
        state = await self.state(latest=True)
        await self.check_tasks(state)
        if self._starts:
            await self._repeat(state)
        elif self._input is not None and self._input.resume is not None:
            await self._claim_answers(state, self._input)

    async def check_tasks(self, state: StateSnapshot) -> None:
        """Refuse a state that has lost a task. LangGraph would skip it, although it may be an approval."""
        later = await self.thread.get("", checkpoint_of(state.config))
        lost = lost_nodes(later, {task.id: task.name for task in state.tasks}) - set(self._graph.nodes)
        if later is not None and SAGA_KEY not in later.metadata and (origin := await self.thread.origin()) is not None:
            before = await self._graph.aget_state(origin.config)
            waiting = Counter(task.name for task in before.tasks if task.result is None)
            # A node's first entry in `versions_seen` is the only trace of `update_state(as_node=...)`.
            replaced = later.checkpoint["versions_seen"].keys() - origin.checkpoint["versions_seen"].keys()
            lost |= set(waiting - Counter([*replaced, *(task.name for task in state.tasks)]))
        if lost:
            raise lost_node_error(lost)

    async def owns_thread(self) -> bool:
        """Whether the thread's latest checkpoint continues the saga's last one."""
        # In this order, the checkpoints that a duplicate run writes meanwhile do no harm.
        own, origin = await self.thread.latest_of(self._saga_id), await self.thread.origin()
        if own is None or origin is None or recorded(origin, SAGA_KEY) != self._saga_id:
            return False
        return origin.checkpoint["id"] >= own.checkpoint["id"]

    async def invoke(self, handlers: list[BaseCallbackHandler], metadata: dict[str, str]) -> None:
        """Run the graph until it pauses or ends."""
        if not self.stays_paused:
            ours: RunnableConfig = {"metadata": {**metadata, SAGA_KEY: self._saga_id}, "callbacks": handlers}
            config = merge_configs(self._config, ours)
            config["configurable"] = {k: v for k, v in config.get("configurable", {}).items() if k != "checkpoint_id"}
            given = self._options.get("durability")  # a step waits for its checkpoint, which "exit" would not store
            options = {**self._options, "durability": "async" if given in (None, "exit") else given}
            await cast("Any", self._graph).ainvoke(self._input, config, **options)

    async def note_breakpoint(self, checkpoint_id: str) -> None:
        """Record a stop at a breakpoint, because `get_subgraphs` does not find every subgraph that has one."""
        if checkpoint_id:
            await self.thread.note(BREAKPOINT_NOTE, checkpoint_id, checkpoint_id)

    async def refuse_invalid_answer(self, error: Exception) -> None:
        """Refuse the call if its answer has failed a `response_schema`, and let the interrupt take another answer."""
        if self._typed_answers and is_invalid_resume(error):
            for each in (await self.state()).interrupts:
                if slot := self._typed_answers.get(each.id):
                    await self.thread.note(INVALID_NOTE, slot, slot)
            raise GraphRunError("the answer does not match the interrupt's response_schema; answer again") from error

    async def state(self, *, latest: bool = False) -> StateSnapshot:
        """Return the graph's state. Unless `latest`, it is the saga's last one if a later saga has the thread."""
        if not latest and not await self.owns_thread() and (own := await self.thread.latest_of(self._saga_id)):
            return await self._graph.aget_state(own.config)
        return await self._graph.aget_state(self.thread.at())

    def cached_nodes(self) -> set[str]:
        graphs = self._graphs()
        if all(getattr(graph, "cache", None) is None for graph in graphs):
            return set()
        nodes = ((graph, *each) for graph in graphs for each in getattr(graph, "nodes", {}).items())
        return {name for graph, name, node in nodes if node.cache_policy or graph.cache_policy}

    def _leftover_triggers(self, latest: CheckpointTuple) -> list[str]:
        """Return the triggers that are set but not ready. A new input discards only the ready ones."""
        kinds, names = (NamedBarrierValue, NamedBarrierValueAfterFinish, LastValueAfterFinish), list[str]()
        for name, value in latest.checkpoint["channel_values"].items():
            empty = cast("Any", self._graph).channels.get(name)
            if issubclass(type(cast("object", empty)), kinds):
                channel = empty.from_checkpoint(value)
                if not channel.is_available() and channel.checkpoint() != empty.checkpoint():
                    names.append(name)
        return names

    def _graphs(self) -> list[Any]:
        return [self._graph, *dict[str, Any](cast("Any", self._graph).get_subgraphs(recurse=True)).values()]

    async def _repeat(self, state: StateSnapshot) -> None:
        """A repeated start or answer continues a crashed run, but is no approval: None would pass a breakpoint."""
        before, after = (
            self._options.get(option) or any(getattr(graph, f"{option}_nodes", None) for graph in self._graphs())
            for option in ("interrupt_before", "interrupt_after")
        )
        noted = self._own is not None and self._own.checkpoint["id"] in await self.thread.notes(BREAKPOINT_NOTE)
        self._input, self.stays_paused = None, bool(state.interrupts or noted or after or (state.tasks and before))

    async def _claim_answers(self, state: StateSnapshot, command: Command[Any]) -> None:
        """Let the first answer to an interrupt win, and refuse a new answer that no interrupt would get.

        LangGraph would run both of two answers, and would drop a spare answer or keep it for the next question.
        """
        pending, resume = [each.id for each in state.interrupts], cast("object", command.resume)
        answers = cast("dict[str, object]", resume)
        if not (issubclass(type(resume), dict) and all(INTERRUPT_ID.fullmatch(str(key)) for key in answers)):
            if len(pending) > 1:
                raise GraphRunError(
                    "several interrupts are pending; answer them by id, with Command(resume={id: answer})"
                )
            answers = {next(iter(pending), ""): resume}
        elif not answers:
            raise GraphRunError("LangGraph takes an empty dict as no answer; use Command(resume={id: {}})")
        digests = {key: self.thread.digest(answer) for key, answer in answers.items()}
        invalid = await self.thread.notes(INVALID_NOTE)
        given = await self._first_answers(invalid)
        if (state.metadata or {}).get("source") != "update":  # otherwise a plain answer may be for a dropped question
            given[""] = digests[""] if digests.get("") in given.values() else ""
        if any(key not in pending and given.get(key) != digest for key, digest in digests.items()):
            raise GraphRunError(
                "no interrupt waits for this answer: another run has answered it, or it has not been asked since "
                "update_state; resume with None to get the pending questions"
            )
        if not (fresh := {key: answers[key] for key in pending if key in answers}):
            await self._repeat(state)
            return
        # A note cannot be replaced, so each invalid answer moves its interrupt to a new slot.
        slots = {key: key + "+" * len({slot for slot in invalid if slot.startswith(key)}) for key in fresh}
        for key, slot in slots.items():
            await self.thread.note(ANSWER_NOTE, slot, [slot, digests[key]])
        if any(digests.get(key, first) != first for key, first in (await self._first_answers(invalid)).items()):
            raise GraphRunError("another run has given this interrupt a different answer; repeat that one, or abort")
        if (command.update or command.goto) and await self._is_applied(state, command, sorted(answers)):
            command = replace(command, update=None, goto=())
        typed = (each.id for each in state.interrupts if each.response_schema is not None)
        self._typed_answers = {key: slots[key] for key in typed if key in slots}
        # LangGraph stores a plain answer before it validates it, and would give an invalid one to the next question.
        self._input = replace(command, resume=fresh) if answers is resume or self._typed_answers else command

    async def _first_answers(self, invalid: list[str]) -> dict[str, str]:
        """Return the digest of each interrupt's first answer, without the answers in the `invalid` slots."""
        return {slot.rstrip("+"): first for slot, first in await self.thread.notes(ANSWER_NOTE) if slot not in invalid}

    async def _is_applied(self, state: StateSnapshot, command: Command[Any], interrupts: list[str]) -> bool:
        """Whether an earlier run has stored the command's `update` and `goto`. LangGraph would apply both copies."""
        checkpoint_id = checkpoint_of(state.config)
        key, run = self.thread.digest([checkpoint_id, interrupts, command.update, command.goto]), uuid4().hex
        await self.thread.note(UPDATE_NOTE, key, [key, run, await self._count_command_writes(checkpoint_id)])
        first, before = next(rest for noted, *rest in await self.thread.notes(UPDATE_NOTE) if noted == key)
        if first != run:
            for _ in range(int(UPDATE_WAIT_S / STORE_POLL_S)):
                if await self._count_command_writes(checkpoint_id) > before:
                    return True
                await asyncio.sleep(STORE_POLL_S)
        return False

    async def _count_command_writes(self, checkpoint_id: str | None) -> int:
        found = await self.thread.get("", checkpoint_id)
        writes = (found.pending_writes if found else None) or ()
        return sum(task == COMMAND_TASK and channel != RESUME_CHANNEL for task, channel, _ in writes)

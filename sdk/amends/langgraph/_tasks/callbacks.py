"""Follows the tasks of one run through LangChain's callbacks, and stores a `Record` for each attempt."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import fields, is_dataclass
from functools import cached_property
from itertools import pairwise
from traceback import walk_tb
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID, uuid4

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.runnables.config import var_child_runnable_config
from langchain_core.tracers.context import register_configure_hook
from langgraph.callbacks import GraphCallbackHandler
from langgraph.constants import END
from langgraph.errors import GraphDrained, GraphInterrupt, GraphRecursionError, ParentCommand
from langgraph.pregel import Pregel
from langgraph.types import Command, Send, interrupt
from pydantic import BaseModel

from amends.langgraph._internals import (
    CALL_COUNTER,
    DURABILITY_KEY,
    SUBGRAPH_COUNTER,
    TASK_KEY,
    Unanswered,
    input_keys,
    is_by_id,
    is_call,
    map_writes,
    resume_only_own_call,
    skip_calls,
    slot_of,
    starting_call,
    triggers,
)
from amends.langgraph._tasks.attempts import Attempt, Position, ToolCall, are_parallel
from amends.langgraph._tasks.questions import MAX_UNUSED_ANSWERS, Questions
from amends.langgraph._tasks.records import Record, Records, node_of
from amends.langgraph._tasks.retries import RetryInput, Runs
from amends.langgraph._tasks.rollback_reasons import (
    CHANGED_INPUT,
    CHANGING,
    CUT_OFF,
    DETACHED,
    EARLIER_TRY,
    JOINS,
    MUTATED,
    NOT_AWAITED,
    OUT_OF_STEPS,
    REPEATED,
    REUSED,
    SEPARATE,
    SHARED,
    UNANSWERED,
    UNDELIVERED,
    UNKNOWN,
    UNREAD,
    UNSTORED,
    VANISHED,
    dropped_error,
)
from amends.langgraph._thread import GraphRunError
from amends.langgraph._thread.background_writes import Writes, copied
from amends.langgraph._thread.checkpoints import Thread, lost_node_error, lost_nodes, next_superstep
from amends.langgraph._thread.deadlocks import NodeRunner, Watchdog

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping

    from langchain_core.runnables import RunnableConfig
    from langgraph.callbacks import GraphInterruptEvent, GraphResumeEvent

STEP_NOTE, CLAIM_NOTE, COMMIT_NOTE, PASSED_NOTE = "amends_step", "amends_claim", "amends_commit", "amends_passed"
PLAIN_NOTE, READ_NOTE, REJECTED_NOTE = "amends_plain_answer", "amends_read", "amends_rejected"
RETRIED_NOTE, TRIES_NOTE = "amends_retried", "amends_tries"
INPUT_NOTE, USED_NOTE, STOPPED_NOTE = "amends_subgraph_input", "amends_used_input", "amends_stopped_input"
MANAGED_KEYS = ("remaining_steps", "is_last_step")
"""LangGraph computes these state keys again in each run."""
OUT_OF_STEPS_REPLY = "Sorry, need more steps to process this request."
"""`create_react_agent` documents that it ends with this message at the recursion limit, and raises nothing."""

ASKED: ContextVar[Attempt | None] = ContextVar("amends_langgraph_asked", default=None)
"""Set when `interrupt()` raises. Later code of the same function sees it, and parallel code does not."""

HANDLERS = [ContextVar[Any](f"amends_langgraph_{name}", default=None) for name in ("tasks", "store")]
"""LangChain adds these handlers to each run, also to one whose config has replaced the callbacks."""
for _variable in HANDLERS:
    register_configure_hook(_variable, inheritable=True)


class Tasks(GraphCallbackHandler):
    """The tasks of one run, and the claims of all runs.

    Attributes:
        started: Whether any node has started.
        at_breakpoint: Whether a static breakpoint has stopped this run.
        lost: The steps that the graph must request again, because their checkpoints are gone.
        errors: For each task whose end has failed, the reason. A retry gets it again. "" is for all tasks.
        breakpoints: The subgraphs that must stay at their latest checkpoint, because an answer passes no breakpoint.
        subgraph_nodes: The root graph's nodes that are subgraphs. No code of theirs can act on a changed input.
    """

    run_inline = raise_error = True

    def __init__(self, thread: Thread, check_running: Callable[[], object]) -> None:
        self.started = self.at_breakpoint = False
        self.lost, self.breakpoints, self.subgraph_nodes = set[str](), set[str](), set[str]()
        self.questions, self.watchdog, self.writes = Questions(self._note), Watchdog(), Writes(thread)
        self.errors: dict[str, GraphRunError] = {}
        self.loop, self._thread, self._check_running = asyncio.get_running_loop(), thread, check_running
        self._root: UUID | None = None
        self._runs: dict[UUID | None, Attempt] = {}
        self._tool_calls: dict[UUID | None, ToolCall] = {}
        self._callers: dict[str, Attempt] = {}
        self._ended: list[Attempt] = []
        self._plain_runs = set[UUID | None]()
        self._tree = Runs()
        self._holders: dict[str, set[UUID | None]] = {}
        self._graph_callers: dict[str, Attempt] = {}
        self._notes: dict[tuple[str, tuple[object, ...]], bool] = {}
        self._superstep = -1
        self._storing, self._storing_notes = asyncio.Lock(), asyncio.Lock()
        self._paths: dict[str, list[Position]] = {}
        self._requesters: dict[str, set[str]] = {}
        self._retry_inputs: dict[UUID, RetryInput] = {}
        self._mutated: dict[object, set[object]] = {}
        self._unsent = set[str]()
        self._records = Records()

    @cached_property
    def handlers(self) -> list[BaseCallbackHandler]:
        return [self, _Store(self)]

    @contextmanager
    def following(self) -> Generator[None]:
        """Get the events of every runnable that starts in this context."""
        tokens = [variable.set(handler) for variable, handler in zip(HANDLERS, self.handlers, strict=True)]
        try:
            yield
        finally:
            for token in tokens:
                token.var.reset(token)

    def on_chain_start(self, serialized: Any, inputs: Any, *, run_id: UUID, **details: Any) -> None:
        self._root = self._root or run_id  # it has a task's metadata if a node of another graph calls `run_graph`
        if run_id in self._runs or run_id == self._root:
            return
        metadata, parent = cast("dict[str, Any]", details.get("metadata") or {}), self._parent(details)
        task, attempt, call, digest = metadata.get(TASK_KEY), self._runs.get(parent), starting_call(), None
        if task is not None and (attempt is None or attempt.task != task):  # otherwise it is a runnable in the node
            attempt = Attempt(task, metadata["langgraph_step"], run_id, parent, self._callers.get(task, attempt))
            if attempt.parent is not None and not attempt.graph:  # a root graph has none of the `hooks`
                raise self._refuse(attempt.parent, SEPARATE)
            attempt.place = slot_of(metadata)
            attempt.subgraphs_before = self._skip_failed_calls(task, call, SUBGRAPH_COUNTER)
            self._skip_failed_calls(task, call, CALL_COUNTER)
            if attempt.parent is not None and is_call(metadata):
                attempt.arguments = attempt.parent.calls.setdefault(task, "")
            if attempt.parent is not None:
                number = attempt.parent.subgraph_number(attempt.graph) if attempt.arguments is None else ""
                attempt.place = f"{attempt.parent.place}|{number} {attempt.place}"
            self._protect_state(attempt, call.get("config") or {})
            self._retry_inputs[run_id] = RetryInput(task, inputs, self._checksums(inputs))
            self._begin(attempt)
        elif isinstance(inputs, Command) and inputs.resume is not None and not is_by_id(inputs.resume):
            self._plain_runs.add(run_id)
        elif attempt is not None and not isinstance(inputs, Command | None):  # it may be a subgraph
            digest = self._digest(_effective_input(inputs, call.get("self")))
            is_node = attempt.parent is None and node_of(attempt.task) in self.subgraph_nodes
            if isinstance(call.get("self"), Pregel) and not is_node:
                attempt.inputs[run_id] = digest
            resume_only_own_call(call, attempt.task)
        self._enter(run_id, parent, attempt, self._tool_calls.get(parent))
        if attempt is not None and attempt.run_id != run_id:
            runnable = call.get("self")
            self._tree.start(run_id, (id(runnable), details.get("name"), digest), details, _run_id(), runnable)
            self._keep_retry_input(run_id, parent, cast("object", inputs))

    def on_tool_start(self, serialized: Any, input_str: str, *, run_id: UUID, **details: Any) -> None:
        parent = self._parent(details)
        if (attempt := self._runs.get(parent)) is not None:
            attempt.tools.add(run_id)
        digest = self._digest([serialized.get("name"), details.get("inputs") or input_str])
        call_id = details.get("tool_call_id")
        self._enter(run_id, parent, attempt, ToolCall(call_id, digest) if call_id else self._tool_calls.get(parent))
        self._tree.start(run_id, call_id or digest, details, _run_id())

    def on_tool_end(self, output: Any, *, run_id: UUID, **details: Any) -> None:
        if (attempt := self._runs.get(run_id)) is not None:
            attempt.tools.discard(run_id)
        if isinstance(output, ToolMessage) and output.status == "error":
            self._tree.failed[run_id] = None

    def on_question(self, question: object) -> object:
        """Return the answer for an `interrupt()`, or note that it is about to raise."""
        if (attempt := self._runs.get(run_id := _run_id())) is None:
            raise self.errors.setdefault("", GraphRunError(DETACHED.format("interrupt()")))
        self._check_not_asked()
        key = attempt.key(self._digest([question, self._tool_calls.get(run_id, ToolCall()).digest]))
        position = next(attempt.positions)
        self._use_inputs(attempt)
        if (answer := self.questions.deliver(key)) is not None:
            return answer
        if len(self.questions.unused(f"{attempt.place} ")) >= MAX_UNUSED_ANSWERS:
            raise self._refuse(attempt, CHANGING)
        self._interrupted(attempt)
        ASKED.set(attempt)
        return Unanswered(self.questions.ask(attempt.task, key, position))

    def on_call(self, task: str, arguments: object) -> None:
        """Note a `@task` call. LangGraph reports no start if it has the result from before a restart."""
        if (caller := self._runs.get(_run_id())) is not None:
            self._callers[task], caller.sources[task] = caller, _run_id()
            caller.calls[task] = digest = self._digest(arguments)
            for failed in caller.retried_by(task):
                self._tree.replace(failed.run_id)
                caller.sources[failed.task] = failed.run_id
            replayed = {each.arguments for each in self._records.last(task) if not each.failed}
            if replayed - {digest} and (USED_NOTE, (caller.task, task)) in self._notes:
                self._refuse(caller, CHANGED_INPUT)

    def on_interrupt(self, event: GraphInterruptEvent) -> None:
        if (attempt := self._runs.get(event.run_id)) is not None:  # only a root graph reports this event
            raise self._refuse(attempt, SEPARATE)
        self.at_breakpoint = not event.interrupts

    def on_resume(self, event: GraphResumeEvent) -> None:
        if (attempt := self._runs.get(event.run_id)) is None:
            return
        self._use_subgraph(attempt, namespace := "|".join(event.checkpoint_ns))
        attempt.resumed.append((namespace, event.checkpoint_id))
        attempt.sources[namespace] = event.run_id
        if event.run_id in self._plain_runs:  # its answer replaces a stored one
            self._note(PLAIN_NOTE, event.checkpoint_id)
        elif (PLAIN_NOTE, (event.checkpoint_id,)) in self._notes:
            raise self._refuse(attempt, REUSED)
        self._check_input(attempt, namespace, event.run_id)
        if namespace in self.breakpoints:
            raise GraphInterrupt
        self._note(PASSED_NOTE, namespace, event.checkpoint_id)  # no node may follow

    def on_chain_end(self, outputs: Any, *, run_id: UUID, **details: Any) -> None:
        if (attempt := self._runs.get(run_id)) and attempt.run_id in (run_id, details.get("parent_run_id")):
            attempt.routes |= _routes(outputs)  # the node's result, or that of its conditional edge
            attempt.has_goto = bool(_routes(outputs))  # the node's result comes last
            if _is_out_of_steps(outputs):
                self._refuse(attempt, OUT_OF_STEPS)
            if attempt.run_id == run_id and (held := self.questions.held(*attempt.prefixes)):
                # The task has restarted for another task's answer, and has not asked again.
                self.on_chain_error(error := GraphInterrupt(held), run_id=run_id)
                raise error
        self._end(run_id, None)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **details: Any) -> None:
        """A failed attempt keeps its claims until a retry, because the graph may handle the error."""
        self.on_tool_error(error, run_id=run_id)
        self._end(run_id, error)

    def on_tool_error(self, error: BaseException, *, run_id: UUID, **details: Any) -> None:
        self.on_tool_end(None, run_id=run_id)
        if (attempt := self._runs.get(run_id)) is None:
            return
        if not isinstance(error, ParentCommand):
            self._tree.failed[run_id] = error
        codes = (frame.f_code for frame, _ in walk_tb(error.__traceback__))
        if isinstance(error, KeyError | RuntimeError) and interrupt.__code__ in list(codes)[-2:]:
            self._refuse(attempt, DETACHED.format("interrupt() in {}"))
        elif isinstance(error, GraphInterrupt):
            self._interrupted(attempt)
            if run_id in attempt.inputs and not error.args[0]:  # a subgraph has stopped at a breakpoint
                self._note(STOPPED_NOTE, attempt.task, attempt.inputs[run_id])
            if run_id in attempt.inputs and not all(map(self._tree.counts, attempt.inputs.copy())):
                self._note(TRIES_NOTE, attempt.task, attempt.subgraphs_before, len(attempt.inputs), not error.args[0])

    async def recall(self, effects: set[str]) -> None:
        """Read what earlier runs requested and claimed."""
        for kind in (PLAIN_NOTE, INPUT_NOTE, USED_NOTE, STOPPED_NOTE, REJECTED_NOTE, RETRIED_NOTE, TRIES_NOTE):
            self._notes |= {(kind, tuple(value)): True for value in await self._thread.notes(kind)}
        for step, path in await self._read():
            self.lost.discard(step)
            if step in effects:
                self._requesters.setdefault(step, set()).update(path.values())
            else:
                self._unsent.add(step)

    def expect_await(self, call: str) -> Callable[[], object]:
        """Count a new coroutine as unfinished work of the current task. Return the function to call when it starts."""
        attempt, token = self._runs.get(_run_id()), uuid4().hex
        unfinished = attempt.unfinished if attempt else {}
        unfinished[token] = NOT_AWAITED.format(call, node_of(attempt.task if attempt else ""))
        return lambda: unfinished.pop(token)

    def call_key(self, label: str) -> str:
        """Name the current task's next call with this label. A restarted task gets the same names."""
        attempt, tool_call = self._runs.get(run_id := _run_id()), self._tool_calls.get(run_id, ToolCall())
        return attempt.key(f"{label} {tool_call.digest}") if attempt else uuid4().hex

    def name_step(self, step: str, key: str | None = None) -> str:
        """Return the name for a call. It gets a suffix if another call was rejected, so that the step runs again."""
        rejected = self._noted(REJECTED_NOTE)
        name = step
        while (name, key) not in rejected and any(each == name for each, _ in rejected):
            name = f"{step[:47]}_{self._digest(name)}"
        return name

    async def note_rejection(self, step: str, key: str) -> None:
        """Record which call was rejected. Only a restart of that call gets the same rejection."""
        self._note(REJECTED_NOTE, step, key)
        await self.store_notes()

    def is_rejected(self, step: str, key: str) -> bool:
        """Whether this call was rejected under this name before a restart."""
        return (REJECTED_NOTE, (step, key)) in self._notes

    async def name_read(self, step: str, key: str) -> str:
        """Return the name for a read-only call. Each call after the first gets a suffix, so that it reads again."""
        await self._thread.note(READ_NOTE, step, [step, key])
        return step if [step, key] in await self._thread.notes(READ_NOTE) else f"{step[:47]}_{self._digest(key)}"

    async def request(self, step: str) -> Attempt:
        """Record that the current task is about to request a step."""
        attempt, path = self._locate(step)
        self._check_not_asked()
        self._use_inputs(attempt)
        other, self._paths[step] = self._paths.get(step, path), path
        if are_parallel(path, other) and all(map(self._tree.counts, self._holders.get(step, ()))):
            raise GraphRunError(f"parallel tasks both call step {step!r}, which would run once; give each its own name")
        # A `@task` shares its caller's checkpoint, and the caller stands for it here.
        places = {each.checkpoint_id: each.task for each in reversed(path)}
        self._requesters[step] = set(places.values())
        self.lost.discard(step)
        self.writes.check()
        await self._thread.note(STEP_NOTE, f"{step} {places}", [step, places])
        if any(step not in claimed for claimed in await self._thread.notes(COMMIT_NOTE)):
            raise GraphRunError(f"another run has ended the graph without step {step!r}")
        return attempt

    async def claim(self, step: str, attempt: Attempt) -> None:
        """Give a step to the attempt that got its result, unless the graph has come back to the step's name."""
        attempt.steps[step] = _run_id()
        runs = {*(each.run_id for each in attempt.nesting), *self._tree.path(_run_id())}
        # Only the retry of a runnable that has failed may repeat a step of this run.
        earlier, self._holders[step] = self._holders.get(step), runs
        if (earlier and earlier.isdisjoint(self._tree.failed.copy())) or await self._is_finished(step, attempt):
            raise self._refuse(attempt, REPEATED.format(step))

    def discard(self, step: str) -> None:
        """Forget a step that had no effect."""
        self._requesters.pop(step, None)

    async def unclaimed(self, checkpoint_id: str) -> tuple[set[str], set[str]]:
        """Return the requested steps that the final checkpoint does not claim, and those of them that may be in flight.

        A request stores its note and then looks for the commit's note. The commit does the opposite. So a concurrent
        run cannot add a step between this check and the commit.
        """
        claimed = await self._claims_of("", checkpoint_id)
        await self._thread.note(COMMIT_NOTE, checkpoint_id, sorted(claimed))
        steps = {step for step, _ in await self._read()} - claimed
        return steps, steps - self._unsent

    async def unfinished(self) -> GraphRunError | None:
        """Return an error if the graph has ended although a task left work unfinished."""
        await self._read()
        return self._unfinished(math.inf)

    async def wait_for_checkpoint(self, run_id: UUID) -> None:
        """Hold a node until its checkpoint is stored, so that a restart gives it the same state."""
        if (attempt := self._runs.get(run_id)) is not None and attempt.checkpoint_id:
            await self.writes.wait_for(attempt.graph, attempt.checkpoint_id)

    async def store(self) -> None:
        """Store the records of the attempts that have ended, before LangGraph stores their results."""
        await self.store_notes()
        async with self._storing:
            while self._ended:
                await self._store(self._ended.pop(0))

    async def store_notes(self) -> None:
        """Store the questions, the plain answers that nodes gave, and the supersteps that subgraphs have entered.

        A crash at any other superstep may have come at a breakpoint.
        """
        async with self._storing_notes:  # otherwise each parallel task would store the notes of all the others
            for kind, value in [note for note, stored in self._notes.copy().items() if not stored]:
                await self._thread.note(kind, str(value), list(value))
                self._notes[kind, value] = True

    async def _is_finished(self, step: str, attempt: Attempt) -> bool:
        """Whether a task that has succeeded, in any run, claims the step and leads to this attempt."""
        own = {each.task for each in attempt.nesting}
        if any(self._records.finished_calls(self._calls(each), step) - own for each in attempt.nesting):
            return True
        if not (holders := self._records.finished_with(step) - own):
            return False
        earlier = await self._requesters_of("", self._paths[step][0].checkpoint_id)
        for caller, each in pairwise(attempt.nesting):
            earlier |= {node.task for node in caller.nodes(each.parent_run_id) if node.superstep < each.superstep}
        for namespace, checkpoint_id in [resumed for each in attempt.nesting for resumed in self._resumed(each)]:
            earlier |= await self._requesters_of(namespace, checkpoint_id)
        return bool(holders & earlier)

    def _calls(self, attempt: Attempt) -> dict[str, str]:
        """Return the attempt's `@task` calls, without those that a retry or a fallback has replaced."""
        calls = attempt.calls.copy()
        return {task: each for task, each in calls.items() if self._tree.counts(attempt.sources.get(task))}

    def _resumed(self, attempt: Attempt) -> list[tuple[str, str]]:
        """Return the checkpoints that the attempt has resumed, without those of a runnable that was replaced."""
        return [each for each in attempt.resumed if self._tree.counts(attempt.sources.get(each[0]))]

    def _use_subgraph(self, caller: Attempt, namespace: str) -> None:
        """Refuse a namespace that another task still needs. With `checkpointer=True`, it has no task ids."""
        other, self._graph_callers[namespace] = self._graph_callers.get(namespace, caller), caller
        is_live = other.run_id in self._runs or isinstance(other.error, GraphInterrupt)
        if other.task != caller.task and is_live and other.nesting[0].superstep == caller.nesting[0].superstep:
            raise self._refuse(caller, SHARED)

    def _use_inputs(self, attempt: Attempt) -> None:
        """Note that a question or a step depends on the input of each `@task` and subgraph around it."""
        for each in attempt.nesting:
            if error := self.errors.get(each.task):
                raise error
            if each.parent is not None:
                if each.graph in each.parent.changed:
                    raise self._refuse(each.parent, CHANGED_INPUT)
                self._note(USED_NOTE, each.parent.task, each.graph if each.arguments is None else each.task)

    def _check_input(self, caller: Attempt, namespace: str, run_id: UUID | None) -> None:
        """Refuse a new input for a resumed subgraph once it has a question or a step. LangGraph would ignore it."""
        if run_id not in caller.inputs:
            return
        call = (caller.task, namespace)
        earlier = {value[2] for value in self._noted(INPUT_NOTE) if value[:2] == call}
        if earlier - {caller.inputs[run_id]}:
            caller.changed.add(namespace)
            if (USED_NOTE, call) in self._notes:
                raise self._refuse(caller, CHANGED_INPUT)

    def _protect_state(self, attempt: Attempt, config: Mapping[str, Any]) -> None:
        """Keep a change in place out of the values that a restart loads."""
        address = config.get("configurable", {})
        if address.get(DURABILITY_KEY) == "exit" and self.writes.has_checkpointer(attempt.graph):
            raise self._refuse(attempt.nesting[0], UNSTORED)
        parents = dict(address.get("checkpoint_map", {}))
        if (own := parents.pop(attempt.graph, "")) not in parents.values():
            attempt.checkpoint_id = own
        if address and attempt.arguments is not None:
            map_writes(config, copied)  # a sync subgraph calls the checkpointer only in a background thread

    def _begin(self, attempt: Attempt) -> None:
        self.started = True
        self.questions.accept()
        if attempt.parent is None and attempt.superstep > self._superstep:  # no earlier task can be retried now
            self._superstep = attempt.superstep
            if error := self._unfinished(attempt.superstep):
                self.errors[""] = error
        if error := self.errors.get(attempt.task, self.errors.get("")):
            raise error
        self._check_running()
        for each in attempt.nesting:
            each.unfinished.pop(attempt.task, None)
        if attempt.parent is not None:
            attempt.parent.children[attempt.task] = attempt
            if attempt.arguments is None:
                self._use_subgraph(attempt.parent, attempt.graph)
                attempt.parent.subgraphs.add(attempt.parent_run_id)
                if (digest := attempt.parent.inputs.get(attempt.parent_run_id)) is not None:
                    self._note(INPUT_NOTE, attempt.parent.task, attempt.graph, digest)
                self._note(PASSED_NOTE, attempt.graph, attempt.superstep)

    def _parent(self, details: dict[str, Any]) -> UUID | None:
        """Return the run that starts a runnable. The event names none if the config has replaced the callbacks."""
        parent = self._tree.parent(details.get("parent_run_id"), _run_id())
        return parent if parent in self._runs or parent == self._root else _run_id()

    def _refuse(self, attempt: Attempt, reason: str) -> GraphRunError:
        """Return an error that fails the attempt and its retries, even if the user's code catches it."""
        return self.errors.setdefault(attempt.task, GraphRunError(reason.format(node_of(attempt.task))))

    def _skip_failed_calls(self, task: str, call: Mapping[str, Any], counter: str) -> int:
        """Make a resumed task continue the subgraphs or `@task` calls of its last retry. Return the first number."""
        earlier = max((each[-1] for each in self._noted(RETRIED_NOTE) if each[:2] == (task, counter)), default=0)
        if first := skip_calls(call.get("config") or {}, counter, earlier):
            self._note(RETRIED_NOTE, task, counter, first)
        return first

    def _unfinished(self, before: float) -> GraphRunError | None:
        return next(map(GraphRunError, self._records.unfinished(before)), None)

    def _interrupted(self, attempt: Attempt) -> None:
        for each in attempt.nesting:
            each.unfinished[attempt.task] = UNANSWERED.format(node_of(attempt.task))

    def _check_not_asked(self) -> None:
        if (asked := ASKED.get()) is not None:
            raise self._refuse(asked, UNANSWERED)

    def _note(self, kind: str, *value: object) -> None:
        if not self._notes.setdefault((kind, value), False):
            self._store_from_thread()

    def _noted(self, kind: str) -> list[tuple[Any, ...]]:
        return [value for each, value in self._notes.copy() if each == kind]

    def _digest(self, value: object) -> str:
        try:
            return self._thread.digest(value, stored=False)
        except Exception:  # noqa: BLE001 - LangGraph does not store arguments, so they can be any object
            return uuid4().hex  # nothing shows that it equals another value

    def _enter(self, run_id: UUID, parent: UUID | None, attempt: Attempt | None, tool_call: ToolCall | None) -> None:
        if attempt is not None:
            self._runs[run_id] = attempt
            self._tree.add(run_id, parent)
            if tool_call and attempt.run_id != run_id:
                self._tool_calls[run_id] = tool_call

    def _end(self, run_id: UUID, error: BaseException | None) -> None:
        if (attempt := self._runs.get(run_id)) is None:
            return
        if attempt.run_id != run_id:
            if not isinstance(error, GeneratorExit):
                attempt.subgraphs.discard(run_id)
            if not isinstance(error, GraphInterrupt):
                self._end_subgraph(attempt, attempt.nodes(run_id), error)
                self._check_mutations(attempt, run_id, error)
            return
        # LangGraph restarts a node that was paused or cancelled. It restarts a `@task` only with its caller.
        restarts = isinstance(error, GraphInterrupt | GraphDrained) or not isinstance(error, Exception | None)
        if attempt.arguments is not None or not restarts:
            del self._runs[run_id]
            if error is not None:
                attempt.error, attempt.frames = error, len(list(walk_tb(error.__traceback__)))
                attempt.routes |= _routes(cast("Any", error).args) if isinstance(error, ParentCommand) else set()
                if self.questions.held(*attempt.prefixes):
                    attempt.unfinished.setdefault(attempt.task, VANISHED.format(node_of(attempt.task)))
                if attempt.tools:
                    attempt.unfinished.setdefault(attempt.task, CUT_OFF.format(node_of(attempt.task)))
            elif attempt.subgraphs:
                attempt.unfinished.setdefault(attempt.task, UNREAD.format(node_of(attempt.task)))
            self._check_mutations(attempt, run_id, error)
            self._ended.append(attempt)
            self._store_from_thread()

    def _checksums(self, state: object) -> dict[object, int]:
        return self._thread.checksums(_effective_input(state, None))

    def _keep_retry_input(self, run_id: UUID, parent: UUID | None, state: object) -> None:
        if self._tree.retries(parent):  # in a batch, one parent's tries can have different inputs
            self._retry_inputs[run_id] = RetryInput((parent, id(state)), state, self._checksums(state))

    def _check_mutations(self, attempt: Attempt, run_id: UUID, error: BaseException | None) -> None:
        """Refuse a retry that has changed a key on top of a failed try's change, which may then count twice."""
        given = self._retry_inputs.pop(run_id, None)
        if given is None or (error is None and given.job not in self._mutated):
            return
        keys = {key for key, _ in self._checksums(given.state).items() ^ given.checksums.items()}
        if keys & self._mutated.setdefault(given.job, set()):
            self._refuse(attempt, MUTATED)
        self._mutated[given.job] |= keys

    def _end_subgraph(self, attempt: Attempt, nodes: list[Attempt], error: BaseException | None) -> None:
        """A handoff or an error cancels the other tasks of its superstep, or drops their results and successors."""
        superstep = max((each.superstep for each in nodes), default=0)
        last = [each for each in nodes if each.superstep == superstep]
        unknown = {node for each in nodes for node in each.routes} - {END, *(node_of(each.task) for each in nodes)}
        if unknown and error is None:  # the subgraph may have no checkpoints that show this
            attempt.unfinished.setdefault(attempt.task, UNKNOWN.format(", ".join(sorted(unknown))))
        if last and isinstance(error, GraphDrained | GraphRecursionError | None):
            self._note(PASSED_NOTE, last[0].graph, last[0].superstep + 1)
        elif any(each.error is not None or each.run_id in self._runs for each in last):
            for each in last:
                if each.error is not error and isinstance(each.error, ParentCommand | None):
                    attempt.unfinished.setdefault(each.task, CUT_OFF.format(node_of(each.task)))
            attempt.left.add((last[0].graph, last[0].superstep))

    def _store_from_thread(self) -> None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:  # a sync node has invoked a subgraph
            NodeRunner(self.loop).run(lambda: self.watchdog.guard(self.store()))

    def _locate(self, step: str) -> tuple[Attempt, list[Position]]:
        run_id, address = _run_id(), _config().get("configurable", {})
        if (attempt := self._runs.get(run_id)) is None or str(address.get("thread_id")) != self._thread.id:
            raise GraphRunError(DETACHED.format(f"step {step!r}"))
        checkpoints: dict[str, str] = address["checkpoint_map"]
        # A retried caller gives its `@task` calls new ids. Those are not parallel to the calls of its earlier attempt.
        path = [
            Position(checkpoints[each.graph], each.superstep if each.arguments is None else each.parent, each.task)
            for each in attempt.nesting
        ]
        if run_id in self._tool_calls:  # the tool calls of one message share a task
            path.append(Position("", attempt.run_id, self._tool_calls[run_id].id))
        return attempt, path

    async def _store(self, attempt: Attempt) -> None:
        children = {task: each.number for task, each in attempt.children.items() if task not in attempt.calls}
        steps = {step for step, run_id in attempt.steps.items() if self._tree.counts(run_id)}
        kept = (task for task in children if self._tree.counts(attempt.children[task].run_id))
        steps = steps.union(*map(self._records.claimed_by, kept))
        for namespace, checkpoint_id in self._resumed(attempt):
            steps |= await self._claims_of(namespace, checkpoint_id)
        attempt.number = 1 + max((each.number for each in self._records.last(attempt.task)), default=0)
        inherited = (
            reason for task in children for each in self._records.last(task) for reason in self._records.reasons(each)
        )
        refusals = [str(self.errors[task]) for task in (attempt.task, "") if task in self.errors]
        record = Record(
            attempt.task,
            attempt.number,
            sorted(steps),
            [attempt.nesting[0].superstep, attempt.superstep],
            attempt.arguments,
            not isinstance(attempt.error, ParentCommand | None),
            self._calls(attempt),
            [task for task in attempt.calls if task in attempt.children and attempt.children[task].is_caught],
            children,
            [*refusals, *attempt.unfinished.values(), *inherited, *[each async for each in self._skipped(attempt)]],
            attempt.has_goto or attempt.error is not None,
        )
        self._records.add(record)
        await self._thread.note(CLAIM_NOTE, str(attempt.run_id), list(record))
        if not record.failed and (error := self._fault(attempt, record)):
            self.errors[attempt.task] = error
            raise error

    def _fault(self, attempt: Attempt, record: Record) -> GraphRunError | None:
        if record.unfinished:
            return GraphRunError(record.unfinished[0])
        calls_have_ended = all(map(self._records.last, attempt.calls))
        if attempt.error is not None or not calls_have_ended:
            return None
        requested = {step for step, tasks in self._requesters.items() if attempt.task in tasks}
        dropped = requested - self._records.claims(record)
        return dropped_error(dropped) if dropped else None

    def _misplaced(self, attempt: Attempt) -> Iterator[str]:
        """Yield a reason if a resume has continued another subgraph call than the one that had paused."""
        stopped = {digest for task, digest in self._noted(STOPPED_NOTE) if task == attempt.task}
        if attempt.inputs and stopped - set(attempt.inputs.values()):
            yield CHANGED_INPUT.format(node_of(attempt.task))
        for task, before, tries, is_breakpoint in self._noted(TRIES_NOTE) if attempt.error is None else ():
            is_skipped = (task, before) == (attempt.task, attempt.subgraphs_before) and len(attempt.inputs) < tries
            if is_skipped and (is_breakpoint or self.questions.unused(*attempt.prefixes)):
                yield EARLIER_TRY.format(node_of(attempt.task))

    async def _skipped(self, attempt: Attempt) -> AsyncIterator[str]:
        """Yield a reason for each node that a resumed subgraph did not run, and each input or answer that was lost."""
        for reason in self._misplaced(attempt):
            yield reason
        for namespace, checkpoint_id in attempt.resumed:
            if (resumed := await self._thread.get(namespace, checkpoint_id)) is None:
                continue
            ran = self._records.ran_after(namespace, next_superstep(resumed))
            if (namespace, next_superstep(resumed)) in attempt.left:  # a branch may have ended before the pause
                for key in ran.keys() - {task.rpartition(":")[2] for task in attempt.children}:
                    yield CUT_OFF.format(ran[key])
            elif attempt.error is None and all(graph != namespace for graph, _ in attempt.left):
                if lost := lost_nodes(resumed, ran):
                    yield str(lost_node_error(lost))
                elif lost := await self._lost_joins(namespace):
                    yield JOINS.format(lost_node_error(lost))
        if any(answer is not True for answer in self.questions.unused(*attempt.prefixes)):
            yield UNDELIVERED.format(node_of(attempt.task))

    async def _lost_joins(self, namespace: str) -> set[str]:
        """Return the nodes behind the joins that never fired, unless all have waited since the same checkpoint.

        A branch that is not taken leaves its join waiting. A renamed join disappears, or waits beside a later one.
        """
        lineage = [each async for each in self._thread.lineage(namespace)]
        joins = {
            channel: (trigger.node, each.checkpoint["id"])
            for each in lineage
            for channel, trigger in triggers(each).items()
            if trigger.is_join and trigger.node not in self._records.ran_after(namespace, next_superstep(each)).values()
        }
        waiting = len({since for _, since in joins.values()}) == 1 and joins.keys() <= triggers(lineage[0]).keys()
        return set() if waiting else {node for node, _ in joins.values()}

    async def _claims_of(self, namespace: str, checkpoint_id: str) -> set[str]:
        return set[str]().union(*map(self._records.claimed_by, await self._requesters_of(namespace, checkpoint_id)))

    async def _requesters_of(self, namespace: str, checkpoint_id: str) -> set[str]:
        """Return the tasks that requested a step, and ran from a checkpoint or from its ancestors.

        A task does not count if `update_state` has discarded its result and scheduled its node again.
        """
        restarted = await self._thread.restarted_nodes(namespace, checkpoint_id)
        places = (place for _, path in await self._read() for place in path.items())
        return {task for start, task in places if start in restarted and node_of(task) not in restarted[start]}

    async def _read(self) -> list[tuple[str, dict[str, str]]]:
        """Refresh the records. Return each requested step with the checkpoints and tasks that lead to it."""
        for record in map(Record._make, await self._thread.notes(CLAIM_NOTE)):
            self._records.add(record)
        return await self._thread.notes(STEP_NOTE)


class _Store(BaseCallbackHandler):
    """Makes a task wait for the checkpointer. `Tasks` is sync, because a sync subgraph reports to it too.

    LangChain calls handlers in any order, so this one reports each event itself. `Tasks` ignores the second report.
    """

    run_inline = raise_error = True

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks

    async def on_chain_start(self, serialized: Any, inputs: Any, **details: Any) -> None:
        if is_async := asyncio.get_running_loop() is self._tasks.loop:
            self._tasks.on_chain_start(serialized, inputs, **details)
        await self._tasks.wait_for_checkpoint(details["run_id"])
        if is_async:
            await self._tasks.store_notes()

    async def on_chain_end(self, outputs: Any, **details: Any) -> None:
        if asyncio.get_running_loop() is self._tasks.loop:
            self._tasks.on_chain_end(outputs, **details)
            await self._tasks.store()

    async def on_chain_error(self, error: BaseException, **details: Any) -> None:
        if asyncio.get_running_loop() is self._tasks.loop:
            self._tasks.on_chain_error(error, **details)
            await self._tasks.store()


def _config() -> RunnableConfig:
    return var_child_runnable_config.get() or {}


def _run_id() -> UUID | None:
    """Return the id of the current runnable."""
    return getattr(_config().get("callbacks"), "parent_run_id", None)


def _effective_input(state: object, runnable: object) -> object:
    """Return an input without the keys that LangGraph computes or ignores."""
    if isinstance(state, BaseModel):
        state = dict(state)
    elif is_dataclass(state):
        state = {each.name: getattr(state, each.name) for each in fields(state)}
    elif not isinstance(state, dict):
        return state
    keys, items = input_keys(runnable), cast("dict[object, object]", state).items()
    return {key: value for key, value in items if key not in MANAGED_KEYS and (keys is None or key in keys)}


def _is_out_of_steps(result: object) -> bool:
    match result:
        case {"messages": [AIMessage(content=content)]}:
            return content == OUT_OF_STEPS_REPLY
        case _:
            return False


def _routes(result: object) -> set[str]:
    """Return the nodes that the `Command` and `Send` objects in a result name."""
    items = cast("list[object]", result if isinstance(result, list | tuple) else [result])
    nodes = {each.node for each in items if isinstance(each, Send)}
    for goto in (cast("Any", each).goto for each in items if isinstance(each, Command)):
        is_many = isinstance(goto, Collection) and not isinstance(goto, str)  # an iterator is left to LangGraph
        targets = cast("list[object]", goto if is_many else [goto])
        nodes |= {each.node if isinstance(each, Send) else each for each in targets if isinstance(each, Send | str)}
    return nodes

"""Follows a graph's tasks, to find the steps whose results its state does not descend from.

LangGraph starts a node from the top after an interrupt, a retry or a kill, and a duplicate run forks the thread. If a
model then chooses differently, the saga holds effects that the final state knows nothing about. One rule finds them:

* An attempt of a task claims the steps whose results it got, and the claims of the tasks that ran inside it.
* An attempt that resumes a subgraph also has the claims of the checkpoint that the subgraph resumed from.
* A task has the claims of its last attempt. If concurrent runs both ran it, it has the claims that they share.
* A checkpoint has the claims of the tasks that ran from it or from its ancestors.

The saga commits only if the final checkpoint claims every step that a node requested. A node that ends without a step
of its earlier attempts fails at once, so that the nodes after it do not act.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langgraph.callbacks import GraphCallbackHandler
from langgraph.config import get_config
from langgraph.errors import GraphDrained, GraphInterrupt, ParentCommand

from amends.langgraph._thread import GraphRunError, Thread, lost_node_error, lost_nodes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from langchain_core.runnables import RunnableConfig
    from langgraph.callbacks import GraphInterruptEvent, GraphResumeEvent

TASK_KEY = "langgraph_checkpoint_ns"
STEP_NOTE, CLAIM_NOTE, COMMIT_NOTE = "amends_step", "amends_claim", "amends_commit"
UNANSWERED_NOTE = "amends_unanswered"


class Position(NamedTuple):
    """Where a task runs in its graph. A subgraph without a checkpointer keeps one checkpoint id for all supersteps."""

    checkpoint_id: str
    superstep: object
    task: str


def _are_parallel(first: list[Position], second: list[Position]) -> bool:
    """Whether two paths from the root graph part within one superstep."""
    partings = ((one, other) for one, other in zip(first, second, strict=False) if one != other)
    return next((one[:2] == other[:2] for one, other in partings), False)


@dataclass(slots=True)
class Attempt:
    """One run of a task, which is named by its namespace.

    Attributes:
        interrupted: The tasks, this one or those inside it, in which a runnable has raised `GraphInterrupt`.
        error: What the attempt raised. A `Command` for the parent graph is raised as `ParentCommand`.
    """

    task: str
    superstep: object
    run_id: UUID
    parent: Attempt | None
    steps: set[str] = field(default_factory=set[str])
    children: set[str] = field(default_factory=set[str])
    resumed: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])
    interrupted: set[str] = field(default_factory=set[str])
    error: Exception | None = None

    @property
    def nesting(self) -> list[Attempt]:
        """The attempts from the root graph down to this one."""
        return [*(self.parent.nesting if self.parent else ()), self]


class Tasks(GraphCallbackHandler):
    """The tasks of one run, and the claims of all runs.

    Attributes:
        started: Whether any node has started.
        breakpoint: The root checkpoint at which a static breakpoint has stopped this run, or "".
        cached: The names of the nodes with a cache policy.
        lost: The steps that the graph must request again, because their checkpoints are gone.
        errors: For each task whose end has failed, the reason. A retry gets it again.
    """

    run_inline = raise_error = True

    def __init__(self, thread: Thread, check_running: Callable[[], object]) -> None:
        self.started, self.cached, self.lost = False, set[str](), set[str]()
        self.breakpoint = ""
        self.errors: dict[str, GraphRunError] = {}
        self.loop, self._thread, self._check_running = asyncio.get_running_loop(), thread, check_running
        self._runs: dict[UUID | None, Attempt] = {}
        self._tool_calls: dict[UUID | None, str] = {}
        self._ended: list[Attempt] = []
        self._storing = asyncio.Lock()
        self._paths: dict[str, list[Position]] = {}
        self._requesters: dict[str, set[str]] = {}
        self._unsent = set[str]()
        self._claims = defaultdict[str, list[tuple[int, list[str]]]](list)

    @property
    def handlers(self) -> list[BaseCallbackHandler]:
        return [self, _Store(self)]

    def on_chain_start(self, serialized: Any, inputs: Any, *, run_id: UUID, **details: Any) -> None:
        metadata = cast("dict[str, Any]", details.get("metadata") or {})
        task, attempt = metadata.get(TASK_KEY), self._runs.get(details.get("parent_run_id"))
        if task is not None and (attempt is None or attempt.task != task):  # otherwise it is a runnable in the node
            self.started, attempt = True, Attempt(task, metadata.get("langgraph_step"), run_id, attempt)
            if task in self.errors:
                raise self.errors[task]
            self._check_running()
            for each in attempt.nesting:
                each.interrupted.discard(task)
        self._enter(run_id, attempt, self._tool_calls.get(details.get("parent_run_id")))

    def on_tool_start(self, serialized: Any, input_str: str, *, run_id: UUID, **details: Any) -> None:
        parent = details.get("parent_run_id")
        self._enter(run_id, self._runs.get(parent), details.get("tool_call_id") or self._tool_calls.get(parent))

    def on_interrupt(self, event: GraphInterruptEvent) -> None:
        if not event.interrupts and event.run_id not in self._runs:
            self.breakpoint = event.checkpoint_id

    def on_resume(self, event: GraphResumeEvent) -> None:
        if (attempt := self._runs.get(event.run_id)) is not None:
            attempt.resumed.append(("|".join(event.checkpoint_ns), event.checkpoint_id))

    def on_chain_end(self, outputs: Any, *, run_id: UUID, **details: Any) -> None:
        self._end(run_id, None)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **details: Any) -> None:
        """A failed attempt keeps its claims until a retry, because the graph may handle the error."""
        self.on_tool_error(error, run_id=run_id)
        if isinstance(error, Exception) and not isinstance(error, GraphInterrupt | GraphDrained):
            self._end(run_id, error)

    def on_tool_error(self, error: BaseException, *, run_id: UUID, **details: Any) -> None:
        if isinstance(error, GraphInterrupt) and (attempt := self._runs.get(run_id)) is not None:
            for each in attempt.nesting:
                each.interrupted.add(attempt.task)

    async def recall(self, effects: set[str]) -> None:
        """Read what earlier runs requested and claimed."""
        for step, path in await self._read():
            if step in effects:
                self._requesters.setdefault(step, set()).update(path.values())
            else:
                self._unsent.add(step)

    async def request(self, step: str) -> Attempt:
        """Record that the current task is about to request a step."""
        attempt, path = self._locate(step, get_config())
        other, self._paths[step] = self._paths.get(step, path), path
        if _are_parallel(path, other):
            raise GraphRunError(f"parallel tasks both call step {step!r}, which would run once; give each its own name")
        # A `@task` shares its caller's checkpoint and replaces it here, because its result outlives a restart.
        places = {each.checkpoint_id: each.task for each in path}
        self._requesters[step] = set(places.values())
        self.lost.discard(step)
        await self._thread.wait_for(path[0].checkpoint_id)
        await self._thread.note(STEP_NOTE, f"{step} {places}", [step, places])
        if any(step not in claimed for claimed in await self._thread.notes(COMMIT_NOTE)):
            raise GraphRunError(f"another run has ended the graph without step {step!r}")
        return attempt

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

    async def unanswered(self) -> GraphRunError | None:
        """Return an error if a task's last attempt has failed beside an interrupt, and the graph has handled that."""
        await self._read()
        for task, number, interrupted in await self._thread.notes(UNANSWERED_NOTE):
            if all(other <= number for other, _ in self._claims[task]):
                return _unanswered_error(interrupted)
        return None

    async def store(self) -> None:
        """Store the claims of the attempts that have ended, before LangGraph stores their results."""
        async with self._storing:
            while self._ended:
                await self._store(self._ended.pop(0))

    def _enter(self, run_id: UUID, attempt: Attempt | None, tool_call: str | None) -> None:
        if attempt is not None:
            self._runs[run_id] = attempt
            if tool_call and attempt.run_id != run_id:
                self._tool_calls[run_id] = tool_call

    def _end(self, run_id: UUID, error: Exception | None) -> None:
        if (attempt := self._runs.get(run_id)) is None or attempt.run_id != run_id:
            return
        del self._runs[run_id]
        attempt.error = error
        self._ended.append(attempt)
        if attempt.parent is not None:
            attempt.parent.children.add(attempt.task)
        try:
            asyncio.get_running_loop()
        except RuntimeError:  # a sync node has invoked a subgraph
            asyncio.run_coroutine_threadsafe(self.store(), self.loop).result()

    def _locate(self, step: str, config: RunnableConfig) -> tuple[Attempt, list[Position]]:
        run_id, address = getattr(config.get("callbacks"), "parent_run_id", None), config.get("configurable", {})
        if (attempt := self._runs.get(run_id)) is None or str(address.get("thread_id")) != self._thread.id:
            raise GraphRunError(
                f"step {step!r} is called outside this thread's running nodes, so run_graph cannot follow it; "
                "invoke a subgraph without its own thread_id or callbacks"
            )
        if any(part.partition(":")[0] in self.cached for part in attempt.task.split("|")):
            raise GraphRunError(
                f"a cached node calls step {step!r}, which a cache hit would skip; remove its cache_policy"
            )
        checkpoints: dict[str, str] = address["checkpoint_map"]
        nesting = {each.task.rpartition("|")[0]: each for each in attempt.nesting}
        path = [Position(checkpoints[graph], each.superstep, each.task) for graph, each in nesting.items()]
        if run_id in self._tool_calls:  # the tool calls of one message share a task
            path.append(Position("", attempt.run_id, self._tool_calls[run_id]))
        return attempt, path

    async def _store(self, attempt: Attempt) -> None:
        claimed = attempt.steps.union(*map(self._claimed_by, attempt.children))
        for namespace, checkpoint_id in attempt.resumed:
            claimed |= await self._claims_of(namespace, checkpoint_id)
        number = 1 + max((number for number, _ in self._claims[attempt.task]), default=0)
        self._claims[attempt.task].append((number, sorted(claimed)))
        await self._thread.note(CLAIM_NOTE, str(attempt.run_id), [attempt.task, number, sorted(claimed)])
        if attempt.interrupted:
            await self._thread.note(
                UNANSWERED_NOTE, str(attempt.run_id), [attempt.task, number, sorted(attempt.interrupted)]
            )
        if error := await self._fault(attempt, claimed):
            self.errors[attempt.task] = error
            raise error

    async def _fault(self, attempt: Attempt, claimed: set[str]) -> GraphRunError | None:
        if attempt.interrupted and isinstance(attempt.error, ParentCommand | None):
            return _unanswered_error(attempt.interrupted)
        if attempt.error is not None:
            return None
        for address in attempt.resumed:
            ended = (task.rpartition("|")[2].partition(":") for task, claims in self._claims.items() if claims)
            if lost := lost_nodes(await self._thread.get(*address), {key: name for name, _, key in ended}):
                return lost_node_error(lost)
        dropped = {step for step, tasks in self._requesters.items() if attempt.task in tasks} - claimed
        return dropped_error(dropped) if dropped else None

    def _claimed_by(self, task: str) -> set[str]:
        last, steps = max(self._claims[task], default=(0, list[str]()))
        return set(steps).intersection(*(each for number, each in self._claims[task] if number == last))

    async def _claims_of(self, namespace: str, checkpoint_id: str) -> set[str]:
        lineage = {each.checkpoint["id"] async for each in self._thread.lineage(namespace, checkpoint_id)}
        tasks = {task for _, path in await self._read() for checkpoint, task in path.items() if checkpoint in lineage}
        return set[str]().union(*map(self._claimed_by, tasks))

    async def _read(self) -> list[tuple[str, dict[str, str]]]:
        """Refresh the claims. Return each requested step with the checkpoints and tasks that lead to it."""
        claims = defaultdict[str, list[tuple[int, list[str]]]](list)
        for task, number, steps in await self._thread.notes(CLAIM_NOTE):
            claims[task].append((number, steps))
        self._claims = claims
        return await self._thread.notes(STEP_NOTE)


class _Store(BaseCallbackHandler):
    """Makes a task wait for `Tasks.store`. `Tasks` is sync, because a sync subgraph reports to it too.

    LangChain calls handlers in any order, so this one reports the end itself. `Tasks` ignores the second report.
    """

    run_inline = raise_error = True

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks

    async def on_chain_end(self, outputs: Any, **details: Any) -> None:
        if asyncio.get_running_loop() is self._tasks.loop:
            self._tasks.on_chain_end(outputs, **details)
            await self._tasks.store()

    async def on_chain_error(self, error: BaseException, **details: Any) -> None:
        if isinstance(error, Exception) and asyncio.get_running_loop() is self._tasks.loop:
            self._tasks.on_chain_error(error, **details)
            await self._tasks.store()


def _unanswered_error(tasks: Iterable[str]) -> GraphRunError:
    nodes = ", ".join(sorted({task.rpartition("|")[2].partition(":")[0] for task in tasks}))
    return GraphRunError(f"the graph continued past an unanswered interrupt in {nodes}; let GraphInterrupt propagate")


def dropped_error(steps: Iterable[str]) -> GraphRunError:
    return GraphRunError(f"a node gave up on these steps, or ran again without them: {', '.join(sorted(steps))}")

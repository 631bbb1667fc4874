"""The saga that `run_graph` shares with nodes and tools, and the check that a restarted node repeats its steps.

LangGraph starts a node from the top after an interrupt, a retry or a kill. If the node then chooses other steps, the
saga holds effects that the graph's state knows nothing about, so it must not commit.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextvars import ContextVar
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, cast

from langchain_core.callbacks import BaseCallbackHandler
from langgraph.config import get_config

from amends._client.attached_saga import AttachedSaga
from amends._client.claims import steps_with_effects
from amends._client.loop_thread import Runner
from amends._client.sync_sagas import SyncAttachedSaga
from amends.errors import SagaNotRunningError, StepRejected
from amends.langgraph._thread import GraphRunError, Thread

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable
    from uuid import UUID

    from amends._client.step_requests import DeferredStep
    from amends.v1.saga_pb2 import Saga

TASK_KEY = "langgraph_checkpoint_ns"
ENDED = ""
"""Stands for the tasks that will not run again."""


class Position(NamedTuple):
    """Where a task runs in its graph. A subgraph without a checkpointer keeps one checkpoint id for all supersteps."""

    checkpoint_id: str
    superstep: object
    task: str


def _are_parallel(first: list[Position], second: list[Position]) -> bool:
    """Whether two paths from the root graph part within one superstep."""
    partings = ((one, other) for one, other in zip(first, second, strict=False) if one != other)
    return next((one[:2] == other[:2] for one, other in partings), False)


class Tasks(BaseCallbackHandler):
    """Follows which task requested which step. A task is one run of a node, and its namespace survives a restart.

    Attributes:
        started: Whether any node has started.
        cached: The names of the nodes with a cache policy.
        steps: For each task, the steps with an effect that its latest attempt has requested.
        dropped: For each task, the steps whose result it did not get, or that only an earlier attempt has requested.
    """

    run_inline = raise_error = True

    def __init__(self) -> None:
        self.started, self.cached = False, set[str]()
        self.steps, self.dropped = defaultdict[str, set[str]](set), defaultdict[str, set[str]](set)
        self._running: dict[UUID, str] = {}
        self._paths: dict[str, list[Position]] = {}
        self._supersteps: dict[str, object] = {}

    def on_chain_start(self, serialized: Any, inputs: Any, *, run_id: UUID, **details: Any) -> None:
        task = cast("dict[str, str]", details.get("metadata") or {}).get(TASK_KEY)
        if task is not None and task not in list(self._running.values()):  # otherwise it is a runnable in the node
            self.started, self._running[run_id] = True, task
            self._supersteps[task] = details["metadata"].get("langgraph_step")
            self.dropped[task] |= self.steps.pop(task, set())

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **details: Any) -> None:
        self._running.pop(run_id, None)

    def on_chain_end(self, outputs: Any, *, run_id: UUID, **details: Any) -> None:
        """Fail the node before LangGraph stores its result."""
        if run_id in self._running and (names := self.dropped[self._running.pop(run_id)]):
            self.dropped[ENDED] |= names
            raise dropped_error(names)

    def add(self, step: str) -> tuple[str, str]:
        """Record that the current task requests a step. Return the root graph's checkpoint and the task."""
        config = get_config()
        task: str = config.get("metadata", {})[TASK_KEY]
        checkpoints: dict[str, str] = config.get("configurable", {})["checkpoint_map"]
        if any(part.partition(":")[0] in self.cached for part in task.split("|")):
            raise GraphRunError(
                f"a cached node calls step {step!r}, which a cache hit would skip; remove its cache_policy"
            )
        nesting = pairwise([*sorted(checkpoints, key=len), task])
        path = [Position(checkpoints[graph], self._supersteps.get(inner), inner) for graph, inner in nesting]
        other, self._paths[step] = self._paths.get(step, path), path
        if _are_parallel(path, other):
            raise GraphRunError(f"parallel tasks both call step {step!r}, which would run once; give each its own name")
        self.discard(step)
        self.steps[task].add(step)
        return checkpoints[""], task

    def discard(self, step: str) -> None:
        for names in (*self.dropped.values(), *self.steps.values()):
            names.discard(step)


class GraphSaga(AttachedSaga):
    """An attached saga that remembers what a node's `except`, `handle_tool_errors` or `error_handler` could hide.

    Attributes:
        failures: The error of each request that failed for a reason other than a rejection, until a repeat succeeds.
    """

    def __init__(self, attached: AttachedSaga, thread: Thread) -> None:
        parts = attached._session, attached._requests, attached._wait_timeout  # noqa: SLF001 - this replaces it
        super().__init__(*parts, create=attached._create)  # noqa: SLF001 - the same
        self.failures: dict[str, Exception] = {}
        self.loop, self.tasks, self._thread = asyncio.get_running_loop(), Tasks(), thread

    @property
    def found(self) -> Saga:
        """The saga as it was on entry."""
        return self._found.saga

    async def recall(self, *, lost_checkpoints: bool) -> None:
        """Read which steps earlier runs requested. Without their checkpoints, the graph must request all again."""
        effects = set(steps_with_effects(self._found))
        if reason := await self._thread.noted_failure(self.saga_id):
            await self.abort(reason)
        for task, step in await self._thread.requested_steps():
            self.tasks.steps[task] |= {step} & effects
        if lost_checkpoints:
            self.tasks.dropped[ENDED] = effects

    async def call(self, name: str, *args: Any, **options: Any) -> Any:
        return await self._tracked(name, self._call(name, *args, **options))

    async def on_compensated(self, name: str, *args: Any, **options: Any) -> None:
        await self._tracked(name, super().on_compensated(name, *args, **options))

    async def abort(self, reason: str = "") -> Any:
        return await self._tracked("abort()", super().abort(reason))

    async def commit(self, **_: Any) -> NoReturn:
        self.failures["commit()"] = error = GraphRunError(
            "a node cannot commit, because other branches may still run; pass pivot= and then= to run_graph"
        )
        raise error

    async def read(self) -> Saga:
        return await self._session.read()

    async def finish(self, pivot: DeferredStep[Any] | None, then: Iterable[DeferredStep[Any]]) -> None:
        await self._commit(self._requests.commit(pivot, then))

    async def settle(self) -> None:
        """Wait for the outcome of a saga that is already decided."""
        await self._wait(await self.read())

    async def _call(self, name: str, *args: Any, **options: Any) -> Any:
        self._running()
        if options.get("read_only"):
            return await super().call(name, *args, **options)
        checkpoint_id, task = self.tasks.add(name)
        try:
            await self._thread.note_step(checkpoint_id, task, name)
            return await super().call(name, *args, **options)
        except (StepRejected, SagaNotRunningError):
            self.tasks.discard(name)
            raise
        except BaseException:
            self.tasks.dropped[task].add(name)
            raise

    async def _tracked(self, name: str, request: Awaitable[Any]) -> Any:
        if asyncio.get_running_loop() is not self.loop:  # a sync node has called `asyncio.run`
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._tracked(name, request), self.loop))
        try:
            result = await request
        except StepRejected:
            self.failures.pop(name, None)
            raise
        except Exception as error:
            self.failures[name] = error
            raise
        self.failures.pop(name, None)
        return result


def dropped_error(steps: Iterable[str]) -> GraphRunError:
    return GraphRunError(f"a node gave up on these steps, or ran again without them: {', '.join(sorted(steps))}")


CURRENT: ContextVar[GraphSaga | None] = ContextVar("amends_langgraph_saga", default=None)


def current_saga() -> AttachedSaga:
    """Return the saga of the enclosing `run_graph`, in a node or a tool.

    In a sync node or tool, its methods block, as those of `current_sync_saga()` do. `commit` is refused.

    Raises:
        GraphRunError: The graph was not started by `run_graph`.
    """
    if (saga := CURRENT.get()) is None:
        raise GraphRunError("there is no saga: start and resume this graph with run_graph")
    try:
        asyncio.get_running_loop()
    except RuntimeError:  # a coroutine that nobody can await would skip its step
        return cast("AttachedSaga", SyncAttachedSaga(Runner(saga.loop), saga))
    return saga


def current_sync_saga() -> SyncAttachedSaga:
    """Return `current_saga()` with the type that it has in a sync node or tool.

    Raises:
        GraphRunError: The graph was not started by `run_graph`, or the caller is async and would block the event loop.
    """
    saga = cast("object", current_saga())
    if not isinstance(saga, SyncAttachedSaga):
        raise GraphRunError("this code runs on an event loop: use `await current_saga().call(...)`")
    return saga

"""Shows the code above a sequence the status and the outputs of the saga that it has just awaited.

The session has those of the newest saga. That is another one if sagas run concurrently, or if restarted code returns to
an earlier saga. ADK skips a finished node without any hook, so the first `SagaSequence` wraps `Context.run_node`.
"""

from __future__ import annotations

from collections import Counter
from contextvars import ContextVar
from functools import cache, wraps
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.context import Context

from amends.adk._given import shown_results
from amends.adk._history import is_within
from amends.adk._run import CURRENT
from amends.adk._state import output_keys

if TYPE_CHECKING:
    from collections.abc import Iterable

    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

RESULT_KEYS = ("saga_id", "saga_status", "saga_reason", "saga_unproven")

_RUNS = WeakKeyDictionary[Context, Counter[str]]()
_REPORTED: ContextVar[list[tuple[str, dict[str, Any]]] | None] = ContextVar("amends_adk_reported", default=None)
"""The name and the results of each sequence that has ended below the current `run_node` call."""


def results_in(node: object, events: Iterable[Event]) -> dict[str, Any]:
    """Return the status and the outputs that a node's events have stored."""
    agents = [node, *getattr(node, "after_commit", ()), *getattr(node, "after_rollback", ())]
    keys = {*RESULT_KEYS, "saga_after_error", *output_keys(each for each in agents if isinstance(each, BaseAgent))}
    return {key: value for each in events for key, value in each.actions.state_delta.items() if key in keys}


def show_results(ctx: InvocationContext, name: str, results: dict[str, Any]) -> None:
    """Put a saga's results into this run's copy of the state, now and when the enclosing `run_node` returns."""
    if "saga_status" not in results:
        return
    state = ctx.session.state
    changes = {key: each for key, each in ({"saga_after_error": None} | results).items() if state.get(key) is not each}
    state.update(changes)
    shown_results(ctx).append(changes)
    if (reported := _REPORTED.get()) is not None:
        reported.append((name, results))


@cache
def watch_nodes() -> None:
    """Install the wrapper. It changes nothing unless the node has run a saga."""
    run_node = Context.run_node

    @wraps(run_node)
    async def running(self: Context, node: Any, *arguments: Any, **options: Any) -> Any:
        name, runs = str(getattr(node, "name", getattr(node, "__name__", ""))), _RUNS.setdefault(self, Counter())
        runs[name] += not options.get("run_id")  # ADK numbers the other runs in this way.
        path = f"{self.node_path}/{name}@{options.get('run_id') or runs[name]}"
        token = _REPORTED.set(reported := list[tuple[str, dict[str, Any]]]())
        try:
            output = await run_node(self, node, *arguments, **options)
        except BaseException as error:
            if not isinstance(error, Exception):  # The node has paused or was cancelled, so a later saga may be open.
                reported.clear()
            raise
        finally:
            _REPORTED.reset(token)
            for sequence, results in reported[-1:]:  # A node around the sequence may have changed its outputs since.
                kept = {key: each for key, each in results.items() if sequence == name or key.startswith("saga_")}
                show_results(self.get_invocation_context(), sequence, kept)
        # A tool's nodes and those of a retry have other numbers.
        if not (reported or CURRENT.get() or self.function_call_id) and self.attempt_count == 1:
            events = (each for each in self.session.events if each.invocation_id == self.invocation_id)
            below = (each for each in events if is_within(each.node_info.path, path, "/"))
            show_results(self.get_invocation_context(), name, results_in(node, below))
        return output

    setattr(Context, run_node.__name__, running)

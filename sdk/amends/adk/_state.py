"""The session state as steps may read it: without the outputs of earlier orders, and with sensitive fields."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, cast

from google.adk.tools.agent_tool import AgentTool

from amends.adk._history import STEP, USER, ancestors, descendants
from amends.adk._resume import is_loop
from amends.adk._steps import Action
from amends.adk._values import to_json

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

    from amends.adk._run import Run


class StaleInputError(KeyError):
    """A state key has no value from this run. The message says why."""

    def __str__(self) -> str:
        return str(self.args[0])


def writers(agents: Iterable[BaseAgent]) -> dict[str, list[object]]:
    """Return the agents, stages and tools that have an `output_key`, by that key."""
    found: dict[str, list[object]] = {}
    pending, seen = list(descendants(agents)), set[int]()
    while pending:
        agent = pending.pop()
        tools: list[object] = [] if id(agent) in seen else getattr(agent, "tools", [])
        seen.add(id(agent))
        pending += descendants(each.agent for each in tools if isinstance(each, AgentTool))
        for each in (agent, *tools):
            if key := getattr(each, "output_key", None):
                found.setdefault(key, []).append(each)
    return found


class FreshState(Mapping[str, Any]):
    """A view of the state. A key that an agent or a tool should have written, but did not, is missing.

    Attributes:
        read: The values that were read, without sensitive fields.
    """

    def __init__(self, run: Run, ctx: InvocationContext, stage: BaseAgent | None = None) -> None:
        sequence = cast("BaseAgent", run.ctx.agent)
        self._run, self._state, self._stage, self._root = run, ctx.session.state, stage, sequence.root_agent
        self._in_phase, self._in_saga = writers(run.agents), writers(sequence.sub_agents)
        self._session = ctx.session
        invocation, whole = run.whole.invocation(), run.whole.events()
        before = invocation[: next(number for number, each in enumerate(invocation) if each.id == run.whole.first.id)]
        self._phase, self._whole = [*run.history.events(), *_nested(run, ctx)], [*whole, *_nested(run, ctx)]
        self._all = [*before, *self._whole]
        self.read: dict[str, object] = {}

    def __getitem__(self, key: str) -> Any:
        last = next((each for each in reversed(self._session.events) if key in each.actions.state_delta), None)
        is_output = key in self._in_phase or key in self._in_saga
        # A stage reads no agent's result from another invocation, unless a prefix such as `user:` makes it last.
        is_result = self._stage is not None and last is not None and last.author != USER and ":" not in key
        event = self.write_of(key, required=is_output or is_result)
        is_current = event is None or (event is last and not is_output)  # A custom agent can change it in place.
        value = self.read[key] = self._state[key] if event is None or is_current else event.actions.state_delta[key]
        response = self.response_in(key, value)
        return value if response is None else to_json(response, sensitive=True)

    def __iter__(self) -> Iterator[str]:
        return iter([key for key in self._state if key in self])

    def __len__(self) -> int:
        return len(list(iter(self)))

    def write_of(self, key: str, *, required: bool) -> Event | None:
        """Return the event that wrote a key in this invocation.

        Raises:
            StaleInputError: The key is `required`, and its value was not written for this run.
        """
        events = self._phase if key in self._in_phase else self._whole if key in self._in_saga else self._all
        event = next((each for each in reversed(events) if key in each.actions.state_delta), None)
        if not required or (key.startswith("temp:") and key in self._state):  # A temp: key ends with its invocation.
            return event
        if event is None:
            raise StaleInputError(f"no agent wrote the state key {key!r} in this run")
        if self._is_used(event):
            raise StaleInputError(f"{event.author} did not write the state key {key!r} again")
        return event

    def response_in(self, key: str, value: object) -> object:
        """Return the step response that a key holds, if it holds one."""
        for writer in (*self._in_phase.get(key, ()), *self._in_saga.get(key, ())):
            if isinstance(action := getattr(writer, "action", None), Action):
                for response in reversed(self._run.steps.responses(action)):
                    if to_json(response) == value:
                        return response
        return None

    def _is_used(self, write: Event) -> bool:
        """Return whether the stage has already run on this value, although its writer has had another turn since."""
        if self._stage is None or write.author == USER:
            return False
        events = self._all[next(number for number, each in enumerate(self._all) if each is write) + 1 :]
        runs = [number for number, each in enumerate(events) if is_run_of(self._stage, each)]
        if not runs:
            return False
        writer = self._root.find_agent(write.author)
        loops = {each.name for each in ancestors(self._stage) if is_loop(each)}
        if writer is not None and writer is not self._stage and any(each.name in loops for each in ancestors(writer)):
            return True
        return any(each.author == write.author != self._stage.name for each in events[runs[0] :])


def is_run_of(stage: BaseAgent, event: Event) -> bool:
    return event.author == stage.name and STEP in (event.custom_metadata or {})


def _nested(run: Run, ctx: InvocationContext) -> list[Event]:
    return [] if ctx.session is run.ctx.session else run.delegated

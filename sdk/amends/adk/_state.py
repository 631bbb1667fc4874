"""The session state as steps may read it: without the outputs of earlier orders, and with sensitive fields."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, cast

from google.adk.tools.agent_tool import AgentTool
from pydantic import PydanticUserError, TypeAdapter, ValidationError

from amends.adk._arguments import without_fence
from amends.adk._history import STEP, USER, ancestors, descendants, text_of, writes
from amends.adk._resume import is_loop
from amends.adk._steps import Action
from amends.adk._values import canonical, fields_of, to_json
from amends.errors import DefinitionError

if TYPE_CHECKING:
    from google.adk.agents.base_agent import BaseAgent
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

    from amends.adk._run import Run
    from amends.adk._values import PayloadField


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
        sequence = run.sequence
        self._run, self._state, self._stage, self._root = run, ctx.session.state, stage, sequence.root_agent
        self._in_phase, self._in_saga = writers(run.agents), writers(sequence.sub_agents)
        self._session = ctx.session
        invocation, whole = run.whole.invocation(), run.whole.events()
        before = invocation[: next(number for number, each in enumerate(invocation) if each.id == run.whole.first.id)]
        self._phase, self._whole = [*run.history.events(), *_nested(run, ctx)], [*whole, *_nested(run, ctx)]
        self._all = [*before, *self._whole]
        self.read: dict[str, object] = {}
        self._values: dict[str, Any] = {}
        self._sources: list[tuple[object, str, Callable[[], object]]] = []

    def __getitem__(self, key: str) -> Any:
        if key not in self._values:
            self._values[key] = self._load(key)
        return self._values[key]

    def _load(self, key: str) -> Any:
        last = next((each for each in reversed(self._session.events) if key in each.actions.state_delta), None)
        is_output = key in self._in_phase or key in self._in_saga
        # A stage reads no agent's result from another invocation, unless a prefix such as `user:` makes it last.
        is_result = self._stage is not None and last is not None and last.author != USER and ":" not in key
        event = self.write_of(key, required=is_output or is_result)
        is_current = event is None or (event is last and not is_output)  # A custom agent can change it in place.
        value = self.read[key] = self._state[key] if event is None or is_current else event.actions.state_delta[key]
        if (response := self._response_in(key, value)) is not None:
            value = to_json(response, sensitive=True)
            self._sources.append((value, canonical(value), lambda: response))
        elif event and (schema := getattr(self._root.find_agent(event.author), "output_schema", None)):
            source, value = partial(_output, schema, text_of(event), value), deepcopy(value)
            self._sources.append((value, canonical(value), source))
        return value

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
        event = next((each for each in reversed(events) if writes(each, key)), None)
        if not required or (key.startswith("temp:") and key in self._state):  # A temp: key ends with its invocation.
            return event
        if event is None:
            raise StaleInputError(f"no agent wrote the state key {key!r} in this run")
        if self._is_used(event):
            raise StaleInputError(f"{event.author} did not write the state key {key!r} again")
        return event

    def validated(self, given: object, request: type[object]) -> object:
        """Return the object that `given` was made from, if it is an unchanged part of a value that was read.

        Validators have already run on a step's response and on an agent's `output_schema`. They must not change the
        same value again. Anything else is returned as it is.
        """
        for value, snapshot, source in self._sources:
            if (path := _path_to(given, value)) is not None and canonical(value) == snapshot:
                found = reduce(_child, path, source())
                return found if type(found) is request else given
        return given

    def _response_in(self, key: str, value: object) -> object:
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


def _parts(value: Any) -> list[tuple[Any, Any]]:
    if isinstance(value, dict):
        return list(cast("dict[str, object]", value).items())
    return list(enumerate(cast("list[object]", value))) if isinstance(value, list) else []


def _path_to(wanted: object, value: object) -> list[tuple[int, Any]] | None:
    """Return the position and the key of each container that leads to a dict inside JSON."""
    if value is wanted and isinstance(value, dict):
        return []
    for number, (key, part) in enumerate(_parts(value)):
        if (path := _path_to(wanted, part)) is not None:
            return [(number, key), *path]
    return None


def _child(parent: Any, place: tuple[int, Any]) -> Any:
    number, key = place
    if parent.__class__ in (dict, list, tuple):
        return list(parent.values() if parent.__class__ is dict else parent)[number]
    names = {each.key: each.name for each in _payload_fields(parent)}
    return getattr(parent, names.get(key, str(key)), None)


def _payload_fields(value: object) -> tuple[PayloadField, ...]:
    with suppress(DefinitionError):  # An `output_schema` need not be a payload class.
        return fields_of(type(value)) or ()
    return ()


def _output(schema: Any, text: str, stored: object) -> object:
    """Rebuild an agent's validated output from its text, because ADK stores only a dict."""
    try:
        output: object = TypeAdapter(schema).validate_json(without_fence(text))
        _copy_generated(output, stored)
    except (ValidationError, PydanticUserError):
        return None  # A callback wrote the value, or the schema is not a class.
    return output


def _copy_generated(output: object, stored: object) -> None:
    """Keep the ids and times that were generated for the stored dict, which the user may have seen."""
    generated = {each.name: each for each in _payload_fields(output) if each.is_generated}
    for number, (key, part) in enumerate(_parts(stored)):
        child = _child(output, (number, key))
        if key in generated and not _parts(part) and child is not None:
            object.__setattr__(output, key, TypeAdapter(child.__class__).validate_python(part))
        else:
            _copy_generated(child, part)


def is_run_of(stage: BaseAgent, event: Event) -> bool:
    return event.author == stage.name and STEP in (event.custom_metadata or {})


def _nested(run: Run, ctx: InvocationContext) -> list[Event]:
    return [] if ctx.session is run.ctx.session else run.delegated

"""The session state as steps may read it: without the outputs of earlier orders, and with sensitive fields.

An `output_key` of the sequence that this saga has not written counts as missing, also for `pivot` and `then`. A `user:`
or `app:` key has its current value, unless the calling node or tool has set it. A `temp:` key keeps its new value after
a resume, and the commit is unproven if the code above the sequence has changed it.

A placeholder in an `instruction` gets the saga's own value, even if a concurrent saga has replaced that in the session.
An instruction function reads the session as it is.

A saga that resumes after a later message gets its own id, status, outputs and `state_delta` back. Its steps read
nothing that a later invocation wrote, except `user:` and `app:` keys. Ordinary tools read the current state.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import cached_property, partial, reduce
from itertools import dropwhile
from typing import TYPE_CHECKING, Any, cast

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.llm_agent import LlmAgent
from google.adk.agents.readonly_context import ReadonlyContext
from google.adk.tools.agent_tool import AgentTool
from google.adk.utils.instructions_utils import inject_session_state
from pydantic import PydanticUserError, TypeAdapter

from amends.adk._caller_state.snapshot import last_change
from amends.adk._internals import PLACEHOLDER, calling_tools, is_custom, is_loop
from amends.adk._payloads.arguments import InvalidInputError, without_fence
from amends.adk._payloads.lost_fields import Hidden, check_request, hidden_in
from amends.adk._payloads.plan_secrets import (
    declares_secret,
    excluded_in,
    has_mask,
    left_out_of,
    may_exclude,
    plan_dump,
    unmasked,
    without_excluded,
)
from amends.adk._payloads.values import PayloadField, canonical, fields_of, holds_secrets
from amends.adk._records.history import USER, active_events, ancestors, descendants, text_of, writes
from amends.adk._records.keys import OWN_STEPS, PLANS, STATE_KEYS, STEP, WRITTEN
from amends.adk._records.outputs import SOURCE, UnknownValueError, with_secrets
from amends.adk._replay.own_steps import assume
from amends.adk._restarts.turn_inputs import value_digest
from amends.adk._run import DELEGATE, Run
from amends.errors import AmendsError, DefinitionError

if TYPE_CHECKING:
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event
    from google.adk.models.llm_request import LlmRequest
    from google.protobuf.message import Message


_Path = list[tuple[int, Any]]
"""Leads to a part of a JSON value. Each item has the position and the key of a child in its container."""


class StaleInputError(KeyError):
    """A state key has no value from this run. The message says why."""

    def __str__(self) -> str:
        return str(self.args[0])


def output_keys(agents: Iterable[BaseAgent]) -> set[str]:
    """Return the `output_key` of each agent, stage and tool."""
    return {key for writer in _writers(agents) if (key := getattr(writer, "output_key", None))}


def asks_for_approval(agents: Iterable[BaseAgent]) -> bool:
    return any(getattr(writer, "require_confirmation", False) for writer in _writers(agents))


def instruction_keys(agents: Iterable[BaseAgent]) -> set[str]:
    """Return the state keys that the instructions of these agents and of all agents below them name."""
    return {key for writer in _writers(agents) for key in _placeholders(writer)}


def _placeholders(agent: object) -> list[str]:
    instruction = getattr(agent, "instruction", None)
    return PLACEHOLDER.findall(instruction) if isinstance(instruction, str) else []


async def correct_instruction(run: Run, agent: BaseAgent, ctx: InvocationContext, request: LlmRequest) -> None:
    """Give an instruction this saga's values. ADK fills it from the session, which concurrent sagas share.

    Raises:
        UnknownValueError: It may have another saga's value, and cannot be corrected.
    """
    state = dict(ctx.session.state)
    events = run.whole.events()
    saga_values = {key: run.given.own_value(key, events) for key in _placeholders(agent) if key in state and events}
    replaced = [key for key, value in saga_values.items() if str(value) != str(state[key])]
    if not replaced:
        return
    wrong = await _fill_instruction(agent, ctx, state)
    right = await _fill_instruction(agent, ctx, state | saga_values)
    text = str(cast("Any", request.config).system_instruction)
    present = [instruction for instruction in (wrong, right) if instruction in text]
    if not present:
        raise UnknownValueError(
            replaced[0], "a concurrent run has replaced it in the session: give each run its own key"
        )
    longest = max(present, key=len)  # One may be a part of the other.
    request.config.system_instruction = text.replace(longest, right, 1)


async def _fill_instruction(agent: BaseAgent, ctx: InvocationContext, state: dict[str, Any]) -> str:
    """Return an agent's instruction as ADK would fill it from this state."""
    session = ctx.session.model_copy(update={"state": state})
    view = ReadonlyContext(ctx.model_copy(update={"session": session}))
    return await inject_session_state(getattr(agent, "instruction", ""), view)


def _writers(agents: Iterable[BaseAgent]) -> Iterator[object]:
    """Yield the agents, their tools, and the agents below them, including those of an `AgentTool`."""
    pending = list(descendants(agents))
    seen = set[int]()
    while pending:
        agent = pending.pop()
        tools: list[object] = []
        if id(agent) not in seen:
            tools = getattr(agent, "tools", None) or []
        seen.add(id(agent))
        pending += descendants(tool.agent for tool in tools if isinstance(tool, AgentTool))
        yield from (agent, *tools)


def _held(agents: Iterable[object]) -> list[BaseAgent]:
    """Return the agents that custom agents hold in fields of their own, or in lists and dicts there."""
    values: list[Any] = [agent for agent in agents if isinstance(agent, BaseAgent) and is_custom(agent)]
    seen = {id(value) for value in values}
    for value in values:  # The list grows.
        if isinstance(value, BaseAgent):
            parts = [content for name, content in value if name != "parent_agent"]
        else:
            parts = [part for _, part in _parts(value)]
        unseen = [part for part in parts if id(part) not in seen]
        values += [part for part in unseen if issubclass(part.__class__, BaseAgent | list | dict)]
        seen.update(map(id, parts))
    return [value for value in values if isinstance(value, BaseAgent)]


def record_plans(run: Run, event: Event) -> None:
    """Store which fields the plans lose. After a pause, no search finds an agent that code has built."""
    if event.partial:
        return
    plans = _losses(run.unrecorded_plans)
    run.unrecorded_plans = []
    if any(plans.values()):
        event.custom_metadata = {**(event.custom_metadata or {}), PLANS: plans}


def _losses(plans: list[tuple[Any, str]]) -> dict[str, Any]:
    """Return the `PLANS` metadata. A plan is an `output_schema` with the model's text, or with "" if it has none."""
    lost: list[Hidden] = []
    for schema, text in plans:
        lost += left_out_of(schema, text) if text else excluded_in(schema)
    excluded = [{"name": field.name, "visible": sorted(field.visible)} for field in dict.fromkeys(lost)]
    return {"excluded": excluded, "has_secret": any(declares_secret(schema) for schema, _ in plans)}


class StateCopy(dict[str, Any]):
    """The state for `pivot` and `then`, as a real `dict`. Reading a key that was left out raises the reason."""

    def __init__(self, state: FreshState, keys: Iterable[str]) -> None:
        super().__init__()
        self._state = state
        for key in keys:
            with suppress(KeyError, UnknownValueError):
                self[key] = state.value_of(key)

    def __getitem__(self, key: str) -> Any:
        self._state.note_read(key)
        return super().__getitem__(key)

    def __missing__(self, key: str) -> Any:
        return self._state[key]

    def get(self, key: str, default: Any = None, /) -> Any:
        try:
            return self[key]
        except KeyError:
            return default


class FreshState(Mapping[str, Any]):
    """A view of the state. It has nothing that a later invocation wrote, and no output of an earlier order.

    Attributes:
        read: The values that were read, without the sensitive fields of responses. They are the same after a pause.
    """

    def __init__(self, run: Run, ctx: InvocationContext, stage: BaseAgent | None = None) -> None:
        sequence = run.sequence
        self._run = run
        self._state = ctx.session.state
        self._stage = stage
        self._root = sequence.root_agent
        self._given = run.given
        self._start = run.whole.first
        self._invocation_id = self._start.invocation_id
        self._phase_outputs = output_keys(run.agents)
        """The output keys of the agents that run now: the sub-agents, or those that follow the outcome."""
        self._saga_outputs = output_keys(sequence.sub_agents)

        nested = _nested(run, ctx)
        self._session_events = [*run.given.outer, *active_events(run.ctx.session.events), *nested]
        invocation = run.whole.invocation()
        self._saga_events = [*run.whole.events(), *nested]
        start_index = next(number for number, event in enumerate(invocation) if event.id == self._start.id)
        outer = [event for event in run.given.outer if event.invocation_id == self._invocation_id]
        self._events_before = [*outer, *invocation[:start_index]]
        """The events of this invocation before the saga began."""
        self._phase_events = [*run.history.events(), *nested]
        self._run_events = [*self._events_before, *self._saga_events]

        self._has_secrets = False
        self.read: dict[str, object] = {}
        self._values: dict[str, Any] = {}
        self._copies: dict[str, object] = {}
        """The values that agents wrote. They may be copies that lack sensitive fields."""
        self._sources: list[tuple[object, str, Callable[[_Path, object], object]]] = []
        """For `validated`: a value that was read, its canonical text then, and a function to find a part's original."""

    def __getitem__(self, key: str) -> Any:
        self.note_read(key)
        return self.value_of(key)

    def note_read(self, key: object) -> None:
        """Record that a request depends on a key, which need not exist."""
        self._run.read.add(str(key))

    def value_of(self, key: str) -> Any:
        if key not in self._values:
            self._values[key] = self._load(key)
        return self._values[key]

    def _load(self, key: str) -> Any:
        """Return a key's value with its sensitive fields, and note where it came from."""
        event, value = self._stored(key)
        is_from_stage = event and STEP in (event.custom_metadata or {})
        if not is_from_stage and not self._source(key, event):
            value = self._unmasked(key, value)
            may_be_copy = event.author != USER if event else ":" in key
            if may_be_copy or self._given.is_pending(self._start, key):
                self._copies[key] = value
        author = self._author(event) if event else None
        self.read[key] = value
        if event and text_of(event) and getattr(author, "output_key", None) == key:
            if schema := getattr(author, "output_schema", None):
                value = deepcopy(value)
                self._sources.append((value, canonical(value), partial(_planned, schema, text_of(event), value)))
            return value
        source = self._source(key, event)
        may_be_response = event.author != USER if event else key.startswith("temp:")
        if source or (value.__class__ is dict and may_be_response):
            complete, responses = with_secrets(key, value, source, self._responses)
            for response in responses:
                self._sources.append((complete, canonical(complete), partial(_responded, response)))
            if responses:
                self._copies.pop(key, None)
            if source or any(map(holds_secrets, responses)):
                self._has_secrets = True
            return complete
        return value

    def _unmasked(self, key: str, value: Any) -> Any:
        """Restore a plan's sensitive fields from the model's text. Refuse a mask that may stand for a plan's secret."""
        answers = (event for event in reversed(self._run_events) if writes(event, key) and text_of(event))
        for event in answers:
            author = self._author(event)
            schema = getattr(author, "output_schema", None)
            if getattr(author, "output_key", None) == key and schema:
                if has_mask(value) or may_exclude(schema):
                    value = unmasked(value, plan_dump(schema, text_of(event)), plan_dump(schema, text_of(event)))
                    self._has_secrets = True
                break
        if has_mask(value) and any(plan["has_secret"] for plan in self._plans()):
            raise UnknownValueError(key, "the session has stored only the mask of a secret in it")
        return value

    @cached_property
    def _agents(self) -> list[object]:
        """Every agent and tool that may have written to the state."""
        run = self._run
        callers = (tool.get_invocation_context().agent for tool in calling_tools(run.ctx))
        roots = [self._root, *(caller.root_agent for caller in callers if isinstance(caller, BaseAgent))]
        writers = list(_writers([*run.started.values(), *run.agents, *run.adopted.values(), *roots]))
        return [*writers, *_writers(_held(writers))]

    def _author(self, event: Event) -> object:
        """Find an event's author. ADK's own search leaves out the agents of an `AgentTool`."""
        turn = self._run.turns.get((event.invocation_id, event.branch, event.author))
        if turn and isinstance(turn.agent, LlmAgent):  # Agents in different tools can share a name.
            return turn.agent
        namesakes = (agent for agent in self._agents if isinstance(agent, LlmAgent) and agent.name == event.author)
        return next(namesakes, None)

    def _plans(self) -> list[dict[str, Any]]:
        """Return what the plans of the known agents and of the session's events lose, in the form of `PLANS`."""
        known = [(schema, "") for agent in self._agents if (schema := getattr(agent, "output_schema", None))]
        recorded = ((event.custom_metadata or {}).get(PLANS) for event in self._session_events)
        return [_losses([*known, *self._run.unrecorded_plans]), *filter(None, recorded)]

    def check_request(self, kind: type[object], request: Message) -> None:
        """Raise `LostFieldError` if a request has a default for a sensitive field that a value read here has lost."""
        if self._copies:
            excluded = (field for plans in self._plans() for field in plans["excluded"])
            planned = [Hidden(field["name"], frozenset(field["visible"])) for field in excluded]
            check_request(kind, request, self._copies.values(), [*hidden_in(self._responses.values()), *planned])

    def _stored(self, key: str) -> tuple[Event | None, Any]:
        """Return the event of this run that wrote a key, and the value. A custom agent can change it in place."""
        last = last_change(self._session_events, key)
        is_output = key in self._phase_outputs or key in self._saga_outputs
        event = self.write_of(key, required=False)
        is_result = event is not None and event.author != USER and ":" not in key
        if self._stage is not None and (is_output or is_result):
            self.write_of(key, required=True)
        if _last_write(self._saga_events, key) is None:
            self._given.check_own(key)
            if self._given.is_unstored(self._start, key):
                return event, self._as_given(key, last)
        if key.startswith("temp:") or last is None:
            return event, self._state[key]
        current = self._state.get(key)
        is_assigned = _is_changed(current, last, key)
        if is_assigned and not self._given.is_outside(key, current):
            is_shared = last.invocation_id == self._invocation_id and last not in self._run_events
            if event and is_shared and _is_changed(current, event, key):
                raise UnknownValueError(key, "a parallel agent wrote it too, and it was then changed in place")
            return event, self._state[key]
        if event is not None:
            is_current = last is event and not is_assigned
            values = self._state if is_current else event.actions.state_delta
            return event, values[key]
        is_output = is_output or key in output_keys(self._run.started.values())
        if ":" in key:  # A user: or app: key has its current value.
            return None, self._state[key]
        return None, self._inherited(key, is_output=is_output)

    def _as_given(self, key: str, last: Event | None) -> Any:
        """Return the value with which the saga began, unless the sequence's own code has assigned another."""
        given = self._given
        run = self._run
        value = self._state.get(key)
        is_stored = last is not None and not _is_changed(value, last, key)
        may_assign = not run.ctx.branch or DELEGATE.get() or any(map(is_custom, run.started.values()))
        if may_assign and not (given.is_unchanged(key) or is_stored or given.is_outside(key, value)):
            return self._state[key]
        if not key.startswith("temp:") or not given.has_changed(self._start, key):
            if key in self._state or ":" not in key:
                return given.at_start(self._start, key)
            return self._state[key]  # The key is missing, so this raises.
        # Each run may have its own credential in such a key, so the new value is no reason to roll back.
        assume(run, f"the state key {key!r} has another value than when the saga began")
        return self._state[key]

    def _inherited(self, key: str, *, is_output: bool) -> Any:
        """Return the value of a key that this run did not write, as it was before any later invocation."""
        events = self._session_events
        start = next(number for number, event in enumerate(events) if event.invocation_id == self._invocation_id)
        earlier = events[:start]
        in_invocation = [event for event in events[start:] if event.invocation_id == self._invocation_id]
        write = _last_write([*earlier, *in_invocation], key)
        if write is None:
            initial_keys = (self._start.custom_metadata or {}).get(STATE_KEYS, [key])  # An earlier release listed none.
            if key in initial_keys:
                raise UnknownValueError(key, "a later invocation has replaced its initial value")
            raise StaleInputError(f"only a later invocation wrote the state key {key!r}")
        is_set_outside = write in self._events_before and self._run.sequence.find_sub_agent(write.author) is None
        is_forwarded = "saga_status" in write.actions.state_delta  # An `AgentTool` forwards a saga's outputs.
        is_default = is_set_outside and not is_forwarded
        value = write.actions.state_delta[key]
        if write.author == USER or is_default:
            return value
        if is_output or (self._stage is not None and key in (OWN_STEPS, WRITTEN)):
            raise StaleInputError(f"no agent wrote the state key {key!r} in this run")
        if self._stage is not None and value and not self._is_unused(write, key, earlier):
            raise InvalidInputError(  # With a `KeyError`, `get` would send its default.
                f"no agent wrote the state key {key!r} in this run, and its value may be another order's: "
                "write it again, set it to None after each order, or keep it in a user: key"
            )
        if self._stage is not None:
            self._copies[key] = value
        return value

    def _is_unused(self, write: Event, key: str, earlier: list[Event]) -> bool:
        """Return whether code outside the sequence wrote a value in an earlier turn, and each later saga was undone."""
        since = list(dropwhile(lambda event: event is not write, earlier))
        is_plan = text_of(write) or any(getattr(agent, "output_key", None) == key for agent in self._agents)
        is_outside = bool(since) and self._run.sequence.find_sub_agent(write.author) is None
        # A saga that had begun by then may have written the value itself.
        write_index = len(earlier) - len(since)
        begun = _statuses(earlier[: write_index + 1])
        later = _statuses(since)
        is_undone = all(status == "compensated" and saga_id not in begun for saga_id, status in later.items())
        return is_outside and not is_plan and is_undone

    def _source(self, key: str, event: Event | None) -> str | None:
        """Return the step whose response a key holds, if that response has sensitive fields."""
        source_key = key + SOURCE
        is_replayed = source_key in self._run.restarts.inputs.replayed
        if key.startswith("temp:") or (event is None and ":" in key) or is_replayed:
            return cast("str | None", self._state.get(source_key))
        write = _last_write(self._run_events, source_key)
        is_from_agent = event and event.author != USER
        return write.actions.state_delta[source_key] if write and is_from_agent else None

    @cached_property
    def _responses(self) -> dict[str, object]:
        return self._run.steps.responses()

    def __iter__(self) -> Iterator[str]:
        return iter([key for key in self._keys() if key in self])

    def _keys(self) -> list[str]:
        return [key for key in self._state if not key.endswith(SOURCE)]

    def copy(self) -> StateCopy:
        return StateCopy(self, self._keys())

    @contextmanager
    def hiding_secrets(self) -> Generator[None]:
        """Keep the text of an exception out of `saga_reason` if the code that raised it has read sensitive fields."""
        try:
            yield
        except Exception as error:
            if self._has_secrets and not isinstance(error, AmendsError | StaleInputError):
                self._run.sensitive_error = error
            raise

    def __len__(self) -> int:
        return len(list(iter(self)))

    def write_of(self, key: str, *, required: bool) -> Event | None:
        """Return the event that wrote a key in this invocation.

        Raises:
            StaleInputError: The key is `required`, and its value was not written for this run.
        """
        if key in self._phase_outputs:
            events = self._phase_events
        elif key in self._saga_outputs:
            events = self._saga_events
        else:
            events = self._run_events
        is_input = events is self._run_events
        event = _last_write(events, key)
        is_untracked = key.startswith("temp:") and key in self._state and _last_write(self._run_events, key) is None
        if not required or is_untracked:  # A temp: key ends with its invocation.
            return event
        if is_input and self._given.is_pending(self._start, key) and not _last_write(self._saga_events, key):
            return event
        if key.startswith("temp:") and key not in self._state:
            raise StaleInputError(f"the state key {key!r} is not set, and ADK drops a temp: key at each pause")
        if event is None:
            has_earlier_value = is_input and key in self._state
            advice = ": to read an earlier turn's value, use request=" if has_earlier_value else ""
            raise StaleInputError(f"no agent wrote the state key {key!r} in this run{advice}")
        if self._is_used(event, key):
            raise StaleInputError(f"{event.author} did not write the state key {key!r} again")
        return event

    def validated(self, given: object, request: type[object]) -> object:
        """Return the object that `given` was made from, if it is an unchanged part of a value that was read.

        Validators have already run on a step's response and on an agent's `output_schema`. They must not change the
        same value again. Anything else is returned as it is.
        """
        for value, snapshot, find_original in self._sources:
            if canonical(value) != snapshot:  # It was changed after it was read.
                continue
            path = _path_to(given, value)
            if path is None:
                continue
            original = find_original(path, given)
            if type(original) is request:
                return original
        return given

    def _is_used(self, write: Event, key: str) -> bool:
        """Return whether the stage has already run on this value, although its writer has had another turn since."""
        if self._stage is None or write.author == USER:
            return False
        changes = write.actions.state_delta
        forwarded = changes.get(WRITTEN, {}).get(self._run.sequence.name, {})
        if key in forwarded and forwarded[key] == value_digest(changes.get(key)):
            return True  # The sequence's `AgentTool` has forwarded what an earlier order wrote.
        write_index = next(number for number, event in enumerate(self._run_events) if event is write)
        later = self._run_events[write_index + 1 :]
        stage_runs = [number for number, event in enumerate(later) if is_run_of(self._stage, event)]
        if not stage_runs:
            return False
        writer = self._root.find_agent(write.author)
        loops = {ancestor.name for ancestor in ancestors(self._stage) if is_loop(ancestor)}
        if writer is not None and writer is not self._stage:
            shares_loop = any(ancestor.name in loops for ancestor in ancestors(writer))
            if shares_loop:
                return True
        since_first_run = later[stage_runs[0] :]
        return write.author != self._stage.name and any(event.author == write.author for event in since_first_run)


def _last_write(events: list[Event], key: str) -> Event | None:
    """Return the event that a key's value comes from. An event that only restores a value stands for its writer."""
    written = [event for event in reversed(events) if writes(event, key)]
    last = last_change(events, key)
    if last and not writes(last, key):
        restored = value_digest(last.actions.state_delta[key])
        # The writers of the restored value come first, and the newest of them stays in front.
        written.sort(key=lambda write: value_digest(write.actions.state_delta.get(key)) != restored)
    return next(iter(written), None)


def _statuses(events: list[Event]) -> dict[str, object]:
    """Return the last status that the events report for each saga."""
    changes = (event.actions.state_delta for event in events)
    return {change["saga_id"]: change.get("saga_status") for change in changes if "saga_id" in change}


def _is_changed(value: object, event: Event, key: str) -> bool:
    return value_digest(value) != value_digest(event.actions.state_delta.get(key))


def _parts(value: Any) -> list[tuple[Any, Any]]:
    """Return the keys and values of a dict, or the indexes and items of a list. Anything else has no parts."""
    if isinstance(value, dict):
        return list(cast("dict[str, object]", value).items())
    if isinstance(value, list):
        return list(enumerate(cast("list[object]", value)))
    return []


def _path_to(wanted: object, value: object) -> _Path | None:
    """Return the position and the key of each container that leads to a dict inside JSON."""
    if value is wanted and isinstance(value, dict):
        return []
    for number, (key, part) in enumerate(_parts(value)):
        if (path := _path_to(wanted, part)) is not None:
            return [(number, key), *path]
    return None


def _child(parent: Any, place: tuple[int, Any]) -> Any:
    """Follow one item of a `_Path` in the object that the JSON was made from."""
    number, key = place
    if parent.__class__ in (dict, list, tuple):
        children = parent.values() if parent.__class__ is dict else parent
        return list(children)[number]
    names = {field.key: field.name for field in _payload_fields(parent)}
    return getattr(parent, names.get(key, str(key)), None)


def _payload_fields(value: object) -> tuple[PayloadField, ...]:
    with suppress(DefinitionError):  # An `output_schema` need not be a payload class.
        return fields_of(type(value)) or ()
    return ()


def _responded(response: object, path: _Path, _given: object) -> object:
    """Return the part of a step's response that a path leads to."""
    return reduce(_child, path, response)


def _planned(schema: Any, text: str, stored: object, path: _Path, given: object) -> object:
    """Rebuild a part of an agent's validated output from its text, because ADK stores only a dict.

    Return None unless that part equals `given`: a callback, a plugin or an agent may have changed the stored value.
    """
    with suppress(ValueError, LookupError, AttributeError, PydanticUserError):
        output: object = TypeAdapter(schema).validate_json(without_fence(text))
        _copy_generated(output, stored)
        part = reduce(_child, path, output)
        adapter = TypeAdapter(part.__class__)
        python_dump = adapter.dump_python(part)
        for is_json in (False, True):  # A session service may have stored the dict as JSON.
            dump = python_dump
            if is_json:
                dump = unmasked(adapter.dump_python(part, mode="json"), python_dump, python_dump)
            if canonical(_without_omitted(dump, given)) == canonical(without_excluded(given)):
                return part
    return None


def _without_omitted(dump: Any, stored: Any) -> Any:
    """Drop each None that `stored` omits. ADK omits a default None, and some of its versions omit every None."""
    if dump.__class__ is dict and stored.__class__ is dict:
        kept = (key for key in dump if key in stored or dump[key] is not None)
        return {key: _without_omitted(dump[key], stored.get(key)) for key in kept}
    if dump.__class__ in (list, tuple) and stored.__class__ in (list, tuple) and len(dump) == len(stored):
        return list(map(_without_omitted, dump, stored))
    return dump


def _copy_generated(output: object, stored: object) -> None:
    """Keep the ids and times that were generated for the stored dict, which the user may have seen."""
    generated = {field.name: field for field in _payload_fields(output) if field.is_generated}
    for number, (key, part) in enumerate(_parts(stored)):
        child = _child(output, (number, key))
        if key in generated and not _parts(part) and child is not None:
            object.__setattr__(output, key, TypeAdapter(child.__class__).validate_python(part))
        else:
            _copy_generated(child, part)


def is_run_of(stage: BaseAgent, event: Event) -> bool:
    return event.author == stage.name and STEP in (event.custom_metadata or {})


def _nested(run: Run, ctx: InvocationContext) -> list[Event]:
    """Return the events of the agents that tools have run in other sessions, if `ctx` is in such a session."""
    return [] if ctx.session is run.ctx.session else run.delegated

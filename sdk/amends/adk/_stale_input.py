"""The session state as steps may read it: without the outputs of earlier orders, and with sensitive fields.

An `output_key` of the sequence that this saga has not written counts as missing, also for `pivot` and `then`. A `user:`
or `app:` key has its current value, unless the calling node or tool has set it. A `temp:` key keeps its new value after
a resume, and the commit is unproven if the code above the sequence has changed it.

A placeholder in an `instruction` gets the saga's own value, even if a concurrent saga has replaced that in the session.
An instruction function reads the session as it is.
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
    own = {key: run.given.own_value(key, events) for key in _placeholders(agent) if key in state and events}
    if not (keys := [key for key, value in own.items() if str(value) != str(state[key])]):
        return
    views = (
        ctx.model_copy(update={"session": ctx.session.model_copy(update={"state": values})})
        for values in (state, state | own)
    )
    wrong, right = [
        await inject_session_state(getattr(agent, "instruction", ""), ReadonlyContext(view)) for view in views
    ]
    text = str(cast("Any", request.config).system_instruction)
    if not (found := [candidate for candidate in (wrong, right) if candidate in text]):
        raise UnknownValueError(keys[0], "a concurrent run has replaced it in the session: give each run its own key")
    request.config.system_instruction = text.replace(max(found, key=len), right, 1)


def _writers(agents: Iterable[BaseAgent]) -> Iterator[object]:
    """Yield the agents, their tools, and the agents below them, including those of an `AgentTool`."""
    pending = list(descendants(agents))
    seen = set[int]()
    while pending:
        agent = pending.pop()
        tools: list[object] = [] if id(agent) in seen else getattr(agent, "tools", None) or []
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
        values += (
            part for part in parts if id(part) not in seen and issubclass(part.__class__, BaseAgent | list | dict)
        )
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
    lost = (field for schema, text in plans for field in (left_out_of(schema, text) if text else excluded_in(schema)))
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
        self._in_phase = output_keys(run.agents)
        self._in_saga = output_keys(sequence.sub_agents)
        self._events = [*run.given.outer, *active_events(run.ctx.session.events), *_nested(run, ctx)]
        invocation = run.whole.invocation()
        whole = run.whole.events()
        before = invocation[: next(number for number, event in enumerate(invocation) if event.id == run.whole.first.id)]
        before[:0] = (event for event in run.given.outer if event.invocation_id == run.whole.first.invocation_id)
        self._phase = [*run.history.events(), *_nested(run, ctx)]
        self._whole = [*whole, *_nested(run, ctx)]
        self._before = before
        self._all = [*before, *self._whole]
        self._invocation = run.whole.first.invocation_id
        self._given = run.given
        self._start = run.whole.first
        self._has_secrets = False
        self.read: dict[str, object] = {}
        self._values: dict[str, Any] = {}
        self._copies: dict[str, object] = {}
        """The values that agents wrote. They may be copies that lack sensitive fields."""
        self._sources: list[tuple[object, str, Callable[[_Path, object], object]]] = []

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
        event, value = self._stored(key)
        if not (event and STEP in (event.custom_metadata or {})) and not self._source(key, event):
            value = self._unmasked(key, value)
            if (event.author != USER if event else ":" in key) or self._given.is_pending(self._start, key):
                self._copies[key] = value
        self.read[key], author = value, event and self._author(event)
        if event and text_of(event) and getattr(author, "output_key", None) == key:
            if schema := getattr(author, "output_schema", None):
                value = deepcopy(value)
                self._sources.append((value, canonical(value), partial(_planned, schema, text_of(event), value)))
            return value
        source = self._source(key, event)
        if source or (value.__class__ is dict and (event.author != USER if event else key.startswith("temp:"))):
            whole, responses = with_secrets(key, value, source, self._responses)
            self._sources += [(whole, canonical(whole), partial(_responded, response)) for response in responses]
            if responses:
                self._copies.pop(key, None)
            self._has_secrets |= bool(source) or any(map(holds_secrets, responses))
            return whole
        return value

    def _unmasked(self, key: str, value: Any) -> Any:
        """Restore a plan's sensitive fields from the model's text. Refuse a mask that may stand for a plan's secret."""
        for event in (event for event in reversed(self._all) if writes(event, key) and text_of(event)):
            author = self._author(event)
            if getattr(author, "output_key", None) == key and (schema := getattr(author, "output_schema", None)):
                if has_mask(value) or may_exclude(schema):
                    value = unmasked(value, plan_dump(schema, text_of(event)), plan_dump(schema, text_of(event)))
                    self._has_secrets = True
                break
        if has_mask(value) and any(plan["has_secret"] for plan in self._plans()):
            raise UnknownValueError(key, "the session has stored only the mask of a secret in it")
        return value

    @cached_property
    def _agents(self) -> list[object]:
        run = self._run
        callers = (tool.get_invocation_context().agent for tool in calling_tools(run.ctx))
        roots = [self._root, *(caller.root_agent for caller in callers if isinstance(caller, BaseAgent))]
        found = list(_writers([*run.started.values(), *run.agents, *run.adopted.values(), *roots]))
        return [*found, *_writers(_held(found))]

    def _author(self, event: Event) -> object:
        """Find an event's author. ADK's own search leaves out the agents of an `AgentTool`."""
        turn = self._run.turns.get((event.invocation_id, event.branch, event.author))
        if turn and isinstance(turn.agent, LlmAgent):  # Agents in different tools can share a name.
            return turn.agent
        return next(
            (agent for agent in self._agents if isinstance(agent, LlmAgent) and agent.name == event.author), None
        )

    def _plans(self) -> list[dict[str, Any]]:
        """Return what the plans of the known agents and of the session's events lose, in the form of `PLANS`."""
        known = [(schema, "") for agent in self._agents if (schema := getattr(agent, "output_schema", None))]
        recorded = (plans for event in self._events if (plans := (event.custom_metadata or {}).get(PLANS)))
        return [_losses([*known, *self._run.unrecorded_plans]), *recorded]

    def check_request(self, kind: type[object], request: Message) -> None:
        """Raise `LostFieldError` if a request has a default for a sensitive field that a value read here has lost."""
        if self._copies:
            excluded = (field for plans in self._plans() for field in plans["excluded"])
            planned = [Hidden(field["name"], frozenset(field["visible"])) for field in excluded]
            check_request(kind, request, self._copies.values(), [*hidden_in(self._responses.values()), *planned])

    def _stored(self, key: str) -> tuple[Event | None, Any]:
        """Return the event of this run that wrote a key, and the value. A custom agent can change it in place."""
        last = next((event for event in reversed(self._events) if key in event.actions.state_delta), None)
        is_output = key in self._in_phase or key in self._in_saga
        event = self.write_of(key, required=False)
        is_result = event is not None and event.author != USER and ":" not in key
        if self._stage is not None and (is_output or is_result):
            self.write_of(key, required=True)
        if _last_write(self._whole, key) is None:
            self._given.check_own(key)
            if self._given.is_unstored(self._start, key):
                return event, self._as_given(key, last)
        if key.startswith("temp:") or last is None:
            return event, self._state[key]
        is_assigned = _is_changed(self._state.get(key), last, key)
        if is_assigned and not self._given.is_outside(key, self._state.get(key)):
            is_shared = last.invocation_id == self._invocation and last not in self._all
            if event and is_shared and _is_changed(self._state.get(key), event, key):
                raise UnknownValueError(key, "a parallel agent wrote it too, and it was then changed in place")
            return event, self._state[key]
        if event is not None:
            return event, self._state[key] if last is event and not is_assigned else event.actions.state_delta[key]
        is_output = is_output or key in output_keys(self._run.started.values())
        return None, self._state[key] if ":" in key else self._inherited(key, is_output=is_output)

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
            return given.at_start(self._start, key) if key in self._state or ":" not in key else self._state[key]
        # Each run may have its own credential in such a key, so the new value is no reason to roll back.
        assume(run, f"the state key {key!r} has another value than when the saga began")
        return self._state[key]

    def _inherited(self, key: str, *, is_output: bool) -> Any:
        """Return the value of a key that this run did not write, as it was before any later invocation."""
        start = next(number for number, event in enumerate(self._events) if event.invocation_id == self._invocation)
        own = (event for event in self._events[start:] if event.invocation_id == self._invocation)
        write = _last_write([*self._events[:start], *own], key)
        if write is None:
            if key in (self._run.whole.first.custom_metadata or {}).get(STATE_KEYS, [key]):
                raise UnknownValueError(key, "a later invocation has replaced its initial value")
            raise StaleInputError(f"only a later invocation wrote the state key {key!r}")
        is_default = write in self._before and self._run.sequence.find_sub_agent(write.author) is None
        is_default &= "saga_status" not in write.actions.state_delta  # An `AgentTool` forwards a saga's outputs.
        value = write.actions.state_delta[key]
        if write.author == USER or is_default:
            return value
        if is_output or (self._stage is not None and key in (OWN_STEPS, WRITTEN)):
            raise StaleInputError(f"no agent wrote the state key {key!r} in this run")
        if self._stage is not None and value and not self._is_unused(write, key, self._events[:start]):
            raise InvalidInputError(  # With a `KeyError`, `get` would send its default.
                f"no agent wrote the state key {key!r} in this run, and its value may be another order's: "
                "write it again, set it to None after each order, or keep it in a user: key"
            )
        if self._stage is not None:
            self._copies[key] = value
        return value

    def _is_unused(self, write: Event, key: str, earlier: list[Event]) -> bool:
        """Return whether code outside the sequence wrote a value in an earlier turn, and each later saga was undone."""
        since = [*dropwhile(lambda each: each is not write, earlier)]
        is_plan = text_of(write) or any(getattr(agent, "output_key", None) == key for agent in self._agents)
        is_outside = bool(since) and self._run.sequence.find_sub_agent(write.author) is None
        # A saga that had begun by then may have written the value itself.
        begun = _statuses(earlier[: len(earlier) - len(since) + 1])
        later = _statuses(since)
        is_undone = all(status == "compensated" and saga_id not in begun for saga_id, status in later.items())
        return is_outside and not is_plan and is_undone

    def _source(self, key: str, event: Event | None) -> str | None:
        """Return the step whose response a key holds, if that response has sensitive fields."""
        is_replayed = key + SOURCE in self._run.restarts.inputs.replayed
        if key.startswith("temp:") or (event is None and ":" in key) or is_replayed:
            return cast("str | None", self._state.get(key + SOURCE))
        write = _last_write(self._all, key + SOURCE)
        return write.actions.state_delta[key + SOURCE] if write and event and event.author != USER else None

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
        events = self._phase if key in self._in_phase else self._whole if key in self._in_saga else self._all
        event = _last_write(events, key)
        is_untracked = key.startswith("temp:") and key in self._state and _last_write(self._all, key) is None
        if not required or is_untracked:  # A temp: key ends with its invocation.
            return event
        if events is self._all and self._given.is_pending(self._start, key) and not _last_write(self._whole, key):
            return event
        if key.startswith("temp:") and key not in self._state:
            raise StaleInputError(f"the state key {key!r} is not set, and ADK drops a temp: key at each pause")
        if event is None:
            advice = ": to read an earlier turn's value, use request=" * (events is self._all and key in self._state)
            raise StaleInputError(f"no agent wrote the state key {key!r} in this run{advice}")
        if self._is_used(event, key):
            raise StaleInputError(f"{event.author} did not write the state key {key!r} again")
        return event

    def validated(self, given: object, request: type[object]) -> object:
        """Return the object that `given` was made from, if it is an unchanged part of a value that was read.

        Validators have already run on a step's response and on an agent's `output_schema`. They must not change the
        same value again. Anything else is returned as it is.
        """
        for value, snapshot, source in self._sources:
            path = _path_to(given, value) if canonical(value) == snapshot else None
            if path is not None and type(found := source(path, given)) is request:
                return found
        return given

    def _is_used(self, write: Event, key: str) -> bool:
        """Return whether the stage has already run on this value, although its writer has had another turn since."""
        if self._stage is None or write.author == USER:
            return False
        changes = write.actions.state_delta
        forwarded = changes.get(WRITTEN, {}).get(self._run.sequence.name, {})
        if key in forwarded and forwarded[key] == value_digest(changes.get(key)):
            return True  # The sequence's `AgentTool` has forwarded what an earlier order wrote.
        events = self._all[next(number for number, event in enumerate(self._all) if event is write) + 1 :]
        runs = [number for number, event in enumerate(events) if is_run_of(self._stage, event)]
        if not runs:
            return False
        writer = self._root.find_agent(write.author)
        loops = {ancestor.name for ancestor in ancestors(self._stage) if is_loop(ancestor)}
        if (
            writer is not None
            and writer is not self._stage
            and any(ancestor.name in loops for ancestor in ancestors(writer))
        ):
            return True
        return any(event.author == write.author != self._stage.name for event in events[runs[0] :])


def _last_write(events: list[Event], key: str) -> Event | None:
    """Return the event that a key's value comes from. An event that only restores a value stands for its writer."""
    written = [event for event in reversed(events) if writes(event, key)]
    last = next((event for event in reversed(events) if key in event.actions.state_delta), None)
    if last and not writes(last, key):
        value = value_digest(last.actions.state_delta[key])
        written.sort(key=lambda each: value_digest(each.actions.state_delta.get(key)) != value)
    return next(iter(written), None)


def _statuses(events: list[Event]) -> dict[str, object]:
    """Return the last status that the events report for each saga."""
    changes = (event.actions.state_delta for event in events)
    return {change["saga_id"]: change.get("saga_status") for change in changes if "saga_id" in change}


def _is_changed(value: object, event: Event, key: str) -> bool:
    return value_digest(value) != value_digest(event.actions.state_delta.get(key))


def _parts(value: Any) -> list[tuple[Any, Any]]:
    if isinstance(value, dict):
        return list(cast("dict[str, object]", value).items())
    return list(enumerate(cast("list[object]", value))) if isinstance(value, list) else []


def _path_to(wanted: object, value: object) -> _Path | None:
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
    names = {field.key: field.name for field in _payload_fields(parent)}
    return getattr(parent, names.get(key, str(key)), None)


def _payload_fields(value: object) -> tuple[PayloadField, ...]:
    with suppress(DefinitionError):  # An `output_schema` need not be a payload class.
        return fields_of(type(value)) or ()
    return ()


def _responded(response: object, path: _Path, _given: object) -> object:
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
        whole = adapter.dump_python(part)
        for is_json in (False, True):  # A session service may have stored the dict as JSON.
            dump = unmasked(adapter.dump_python(part, mode="json"), whole, whole) if is_json else whole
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
    return [] if ctx.session is run.ctx.session else run.delegated

"""Where a sequence runs in an app, which decides the saga that it continues and whether ADK can resume it.

Without `resume="rerun"`, a changed number or list may be the position of a loop above the sequence. Among equal sagas,
that position selects the open one, which is then unproven. If the position does not advance afterwards, the sequence
raises instead of starting another saga.

If a custom agent's input does not tell its sagas apart, the sequence takes them in order. Without `resume="rerun"`, it
sets `saga_unproven`, and rolls back if a finished stage now builds another request. A restart also rolls the open saga
back if the loop had removed its item from a list in the state beforehand, and now gives the next one. An open saga that
the custom agent never reaches again rolls back at its idle timeout, and `saga_status` stays `running`.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from itertools import dropwhile, takewhile
from typing import TYPE_CHECKING, Any, cast

from google.adk.agents.base_agent import BaseAgent
from google.adk.agents.llm_agent import LlmAgent
from google.adk.workflow import Workflow

from amends._client.client_driven.effect import CLEANUP_TIMEOUT_S
from amends.adk._caller_state.snapshot import Given, node_of, nodes_above
from amends.adk._callers.agent_groups import Groups
from amends.adk._callers.next_item import NextItem
from amends.adk._callers.restarted_nodes import failed_attempts
from amends.adk._internals import ID_SEPARATOR, is_custom, node_name
from amends.adk._records.history import (
    USER,
    History,
    Record,
    active_events,
    ancestors,
    descendants,
    is_parallel,
    is_within,
    records,
    text_of,
    tool_calls,
)
from amends.adk._records.keys import GIVEN, READ, STATE_KEYS
from amends.adk._records.steps import digest, slug
from amends.adk._repairs.resume import stored_events
from amends.adk._restarts.reruns import ADVICE
from amends.adk._restarts.turn_inputs import TEXT, value_digest
from amends.adk._run import call_event
from amends.adk._stale_input import instruction_keys, output_keys
from amends.errors import AmendsError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from google.adk.agents.context import Context
    from google.adk.agents.invocation_context import InvocationContext
    from google.adk.events import Event

    from amends._client.client_driven.open_saga import OpenSaga


def tool_above(node: Context | None) -> Context | None:
    """Return the context of the tool that has started a node with `run_node`."""
    parent = node.parent_ctx if node else None
    return parent if parent and parent.function_call_id else None


def on_call_branch(ctx: InvocationContext, name: str) -> InvocationContext:
    """Give a sequence that a tool has started a branch of its own, which is the same when ADK replays the call.

    ADK replays an interrupted call only if no later event is on its branch, or an answer is on a branch with its id.
    The branch also identifies the saga, because the paths of a tool's nodes repeat.
    """
    if (tool := tool_above(node_of(ctx))) is None:
        return ctx
    begun = [record for record in records(ctx.session.events, name) if record.start.invocation_id == ctx.invocation_id]
    if any(not record.ended and GIVEN not in (record.start.custom_metadata or {}) for record in begun):
        return ctx  # An earlier release began it on the tool's branch.
    call_id = tool.function_call_id
    event = call_event(tool)  # Providers can reuse the id of a call.
    event_id = event.id if event else ""
    key = f"amends:{name}:{event_id}:{call_id}"
    entries = ctx.agent_states.setdefault(key, {})
    entries["count"] = entries.get("count", 0) + 1
    segment = f"{name}_{digest(key, entries['count'])[:8]}{ID_SEPARATOR}{call_id}"
    return ctx.model_copy(update={"branch": ".".join(filter(None, [tool.branch, segment]))})


def _given(record: Record) -> dict[str, Any]:
    return cast("dict[str, Any]", (record.start.custom_metadata or {}).get(GIVEN, {}))


def _digests_at_start(record: Record) -> dict[str, str]:
    """Return the digests of the values with which a saga began."""
    return cast("dict[str, str]", _given(record).get("digests", {}))


def _count_equal(began: dict[str, str], now: dict[str, str], keys: set[str]) -> int:
    """Return how many of the keys have the value with which a saga began."""
    if not began:  # An earlier release recorded no input, so its sagas fit any.
        return len(keys)
    return sum(1 for key in keys if began.get(key) == now[key])


def _digests_in(events: list[Event]) -> dict[str, str]:
    """Return the digests of the state changes and of the last text."""
    changes = {key: value for event in events for key, value in event.actions.state_delta.items()}
    for event in events:
        if text := text_of(event):
            changes[TEXT] = text
    return {key: value_digest(value) for key, value in changes.items()}


class Place:
    """A sequence in one invocation.

    ADK has two ways to run agents. If the app's root is a `Workflow` or an `LlmAgent`, it runs nodes, and a sequence is
    a node or runs inside one. Any other root calls its sub-agents directly.

    Attributes:
        is_node: Whether the sequence is itself a node.
        is_called: Whether it runs on a branch from `on_call_branch`.
        records: The sagas that the sequence has begun at this place.
        known: The ids of events that this run has read or written.
        doubt: Why this run may have taken one of a custom agent's sagas for another.
        refusal: Why the saga from `enter` cannot be taken for the one that a custom agent means.
    """

    def __init__(self, sequence: BaseAgent, ctx: InvocationContext, given: Given | None = None) -> None:
        self._sequence = sequence
        self._ctx = ctx
        self._given = given
        self.doubt = ""
        self.refusal = ""
        nodes = [segment.partition(ID_SEPARATOR)[0] for segment in ctx.node_path.split("/")] if ctx.node_path else []
        outermost = nodes[0] if nodes else None
        innermost = nodes[-1] if nodes else None
        self._node = next((agent for agent in (sequence, *ancestors(sequence)) if agent.name == innermost), None)
        """The agent that ADK runs as a node: the sequence, one of its parents, or None."""
        self.is_node = self._node is sequence
        self._position = set[str]()
        """The state keys that `_choose` has taken for the position of a loop above the sequence."""
        tool = tool_above(node_of(ctx))
        self.is_called = tool is not None and (ctx.branch or "").endswith(f"{ID_SEPARATOR}{tool.function_call_id}")
        self._is_in_tool = any(node.function_call_id for node in nodes_above(ctx))
        # Behind a transfer, ADK resumes a node under another path, so only a workflow's paths identify a run.
        self._path = ""
        if outermost != sequence.root_agent.name and not self.is_called:
            self._path = ctx.node_path or ""
        self._active = active_events(ctx.session.events)
        inline = self._inline_path()
        self._path = inline or self._path
        self._is_replayed = bool(inline)
        self.records = [record for record in records(self._active, sequence.name) if self._is_here(record.start)]
        self.known = {event.id for event in ctx.session.events}

    def _inline_path(self) -> str:
        """Return the path of a node that has run the sequence inside itself, or "".

        A single-turn agent does that with its transfer's target. A resume runs that target again, as a node below it.
        """
        names = {agent.name for agent in (self._sequence, *ancestors(self._sequence))}
        path = self._path
        begun = {record.start.node_info.path for record in records(self._invocation(), self._sequence.name)}
        while path not in begun and node_name(path) in names:
            path = path.rpartition("/")[0]
        parent = self._sequence.root_agent.find_agent(node_name(path))
        is_inline = path != self._path and path in begun and isinstance(parent, LlmAgent)
        return path if is_inline else ""

    @cached_property
    def given(self) -> Given:
        return self._given or Given(self._ctx)

    @property
    def has_parent(self) -> bool:
        """Whether another agent reads the sequence's events, and starts its next sub-agent unless they pause it."""
        return not self.is_node and self._sequence.parent_agent is not None

    @property
    def has_caller(self) -> bool:
        """Whether the user's own code has started the sequence, and so can catch its exception."""
        return self.is_called or bool(self._calling_path()) or bool(self._callers())

    def _calling_path(self) -> str:
        """Return the path of the node whose code has started the sequence with `run_node`, or ""."""
        parent = next(iter(nodes_above(self._ctx)), None)
        if parent and not isinstance(parent.node, Workflow | BaseAgent | None):
            return parent.node_path
        return ""

    def check_retry(self) -> None:
        """Raise `AmendsError` if the retry of a node above asks for a saga that a failed attempt has committed."""
        if self.records:
            return
        for path, events in failed_attempts(self._ctx).items():
            for record in records(events, self._sequence.name):
                read = (record.decision.custom_metadata or {}).get(READ, ()) if record.decision else ()
                used = instruction_keys(self._sequence.sub_agents).union(read) - self._own_keys()
                is_equal = not any(self.given.has_changed(record.start, key) for key in used)
                if is_equal and record.is_committed:
                    raise AmendsError(
                        f"the retry of node {path} would repeat saga {record.saga_id}, which has committed: "
                        "move the code that fails to a node of its own"
                    )

    def reloaded(self, ctx: InvocationContext) -> Place:
        """Return the same entry into the sequence, after the session was read again."""
        place = Place(self._sequence, ctx, self.given)
        place.doubt = self.doubt
        place.refusal = self.refusal
        return place

    @property
    def is_lost_in_a_crash(self) -> bool:
        """Whether it runs inside a workflow's agent node. After a crash, ADK takes such a node for finished."""
        root = (self._ctx.node_path or "").partition(ID_SEPARATOR)[0]
        is_in_workflow = root not in ("", self._sequence.root_agent.name)
        return self._ctx.is_resumable and is_in_workflow and not self.is_node

    def cannot_pause(self, live: bool) -> str:
        if live:
            return "ADK cannot resume a live session"
        if not self._ctx.is_resumable:
            return "the app is not resumable"
        node: BaseAgent | None = None
        if self._path:
            node = self._node
        elif self._ctx.node_path:
            node = self._sequence
        if node is not None and not node.rerun_on_resume:
            return f"the node {node.name} lacks rerun_on_resume=True"
        return self.router_problem()

    def router_problem(self) -> str:
        """Return a reason if the sequence runs inside a single-turn router that cannot bring it an answer."""
        router = self._node
        if self.is_node or not isinstance(router, LlmAgent) or router.mode != "single_turn":
            return ""
        between = list(takewhile(lambda agent: agent is not router, ancestors(self._sequence)))
        if any(router.parent_agent or isinstance(agent, LlmAgent) for agent in between):
            return (
                f"ADK cannot resume {self._sequence.name} through {between[-1].name} under the single-turn agent "
                f'{router.name}: give {router.name} mode="chat"'
            )
        return ""

    def enter(self) -> Record | None:
        """Return the saga that this run continues or has already ended, or None if it needs a new one."""
        sagas = self.records
        ctx = self._ctx
        can_resume = ctx.is_resumable or ctx.node_path
        if not can_resume:  # A retry of the invocation passes the sagas that it committed.
            committed = [record for record in sagas if record.ended and record.is_committed]
            count = self._count_entry("")
            if count < len(committed):
                return committed[count]
        if self.is_node or not can_resume:
            if sagas and not self._runs_again(sagas[-1]):
                return sagas[-1]
            return None
        # A resumed parent calls the sequence again, from its last recorded state or, in a node, from its start.
        sagas, since = self._since_state_of(list(ancestors(self._sequence)))
        if self._callers() and not self._is_entered_by_runner():
            return self._enter_from_code(sagas)
        count = self._count_entry(since)
        if sagas and not sagas[-1].ended:
            return sagas[-1]
        return sagas[count] if count < len(sagas) else None

    def _is_entered_by_runner(self) -> bool:
        """Return whether ADK has brought an answer straight here. It skips a root that has recorded no state."""
        ctx = self._ctx
        last = self._active[-1]
        is_skipped = self.has_parent and not ctx.node_path and self._sequence.root_agent.name not in ctx.end_of_agents
        return is_skipped and last.author == USER and bool(last.get_function_responses())

    def _since_state_of(self, parents: list[BaseAgent]) -> tuple[list[Record], str]:
        """Return the sagas that began after the last `agent_state` of these agents, and the id of its event."""
        ctx = self._ctx
        names = {parent.name for parent in parents}
        sagas = self.records
        since = ""
        if ctx.node_path:  # In a node, a resumed parent runs again from its start.
            return sagas, since
        for number, event in enumerate(self._active):
            is_parent = event.invocation_id == ctx.invocation_id and event.author in names
            if is_parent and event.actions.agent_state is not None:
                later = {later_event.id for later_event in self._active[number:]}
                sagas = [record for record in sagas if record.start.id in later]
                since = event.id
        return sagas, since

    def _enter_from_code(self, recent: list[Record]) -> Record | None:
        """Choose the saga for a custom agent, which may have started again from the top or midway.

        `recent` are the sagas since any parent's last state. The custom agent starts the parents below it once for each
        of its items, so their states do not show which item this is.
        """
        groups = Groups(self._sequence, self._invocation())
        outer_parents = list(ancestors(self._sequence))[len(groups.agents) :]
        sagas, since = self._since_state_of(outer_parents)
        entries = self._entries(since)
        turns = groups.loop_turns()
        passed: int = entries.get("count", 0)  # The number of sagas that this run's earlier entries have passed.
        if passed and sagas[passed:] and entries.get("turns") != turns:  # A resumed loop had fewer iterations left.
            passed += groups.count_in_turn(sagas[passed - 1], sagas[passed:])
        is_last_open = sagas and not sagas[-1].ended
        chosen = len(sagas) - 1 if is_last_open else len(sagas)  # An index past the end stands for a new saga.
        dequeued = self._count_dequeued(sagas[passed:])
        if left := sagas[passed + dequeued :]:
            recent_left = None if passed else [record for record in recent if record in left]
            number, is_guess = self._choose(left, recent_left, groups)
            chosen = passed + dequeued + number
            if number < len(left) and _given(left[number]):
                item = NextItem(self._sequence, self.given, self._invocation(), self._callers(), sagas, left[number])
                if item.is_due():
                    chosen = len(sagas)
                    is_guess = True
                else:
                    self.refusal = self.refusal or item.refusal()
                    self.given.replaced = item.replaced()
                    if not (passed or self.refusal):
                        self.refusal = item.skipped_position()
                    is_guess |= item.is_unclear()
            entries["is_guess"] = entries.get("is_guess", is_guess)
            entries["position"] = self._position
        elif self._has_stood_still(entries.get("position", set()), sagas):
            self.refusal = f"the agent above {self._sequence.name} may have started again from the top: {ADVICE}"
            return sagas[-1]
        entries.update(count=chosen + 1, turns=turns)
        if entries.get("is_guess"):
            self.doubt = (
                f"the agent above {self._sequence.name} started again, and its input does not show which saga it means"
            )
        return sagas[chosen] if chosen < len(sagas) else None

    def _has_stood_still(self, keys: set[str], sagas: list[Record]) -> bool:
        """Return whether the keys that were taken for a loop's position still have the values of an earlier saga."""
        if not keys:
            return False
        for record in sagas:
            began = _digests_at_start(record)
            if all(began.get(key) == self.given.digests.get(key) for key in keys):
                return True
        return False

    def _invocation(self) -> list[Event]:
        return [event for event in self._active if event.invocation_id == self._ctx.invocation_id]

    def _count_dequeued(self, left: list[Record]) -> int:
        """Return how many sagas are behind a parent that takes its items from a list in the state."""
        if not left:
            return 0
        keys = self._given_again(left[-1]) - {TEXT}
        for index, record in reversed(list(enumerate(left))):
            if self.given.is_from_queue(record.start, keys, is_open=not record.ended):
                if record.ended:
                    return index + 1
                self.refusal = f"the agent above {self._sequence.name} started again with its next item: {ADVICE}"
                return index
        return 0

    def _choose(self, left: list[Record], recent: list[Record] | None, groups: Groups) -> tuple[int, bool]:
        """Return which of the sagas that this run has not passed fits the input, and whether that is a guess.

        `recent` is None after this run's first entry. A number past the end of `left` stands for a new saga. A new saga
        needs evidence of a new item, because an input also changes if it has a time or a generated id.
        """
        is_first_entry = recent is not None
        is_declared = getattr(self._sequence, "resume", None) == "rerun"
        first = left[0]
        last = left[-1]
        now = {**self.given.digests, **self._text()}
        given_again = self._given_again(last)
        began = [_digests_at_start(record) for record in left]
        scores = [_count_equal(digests, now, given_again) for digests in began]
        best = scores.index(max(scores))

        def is_known(key: str, value: str) -> bool:
            """Return whether one of the sagas began with this digest for a key."""
            return any(digests.get(key) == value for digests in began)

        changed = {key for key in given_again if key in began[best] and began[best][key] != now[key]}
        new = {key for key in changed if not is_known(key, now[key])}
        last_fits_best = scores[-1] == scores[best]
        is_latest = last_fits_best and (scores[-1] > scores[0] or groups.is_looping(first))
        if is_first_entry and is_latest and groups.is_looping(last):  # The loop continues from its own state.
            number = left.index(recent[0]) if recent else len(left)
            return number, False

        may_have_skipped = is_first_entry and groups.may_have_skipped(last)
        if may_have_skipped and (restart := groups.restart_in_turn(last, self._callers())):
            at_restart = _digests_in(restart)  # A key whose value changes on each run shows no new item.
            stable = {key for key in new if key not in at_restart or is_known(key, at_restart[key])}
            if stable:
                return len(left), stable.isdisjoint(at_restart)

        differs = left[best].ended and bool(changed)
        is_ahead = is_first_entry and left[best].ended and not is_declared and self._has_advanced(began[best])
        kept = now.keys() - given_again - self._own_keys()
        moved = {key for key in kept if now[key] != began[best].get(key) and now[key] == began[-1].get(key)}
        if moved and last_fits_best and not last.ended and not is_declared:
            self._position = moved
            return len(left) - 1, True  # The state may hold the position of a loop that continues midway.
        if scores[best] > min(scores):
            is_guess = is_ahead or (best > 0 and differs)
            return best, is_guess

        # All of the sagas fit equally well, so take the first.
        may_have_moved = bool(first.ended and began[0] and given_again and scores[0] == 0)
        unstored = set(_given(first).get("unstored", ()))
        is_unclear = len(left) > 1 or may_have_moved or bool(changed - unstored)
        is_guess = differs or is_ahead or may_have_skipped or (is_unclear and not is_declared)
        return 0, is_guess

    def _has_advanced(self, began: dict[str, str]) -> bool:
        """Return whether the callers have changed a number or a list, which may be a position, since a saga began."""
        callers = self._callers()
        state = self._ctx.session.state
        keys = {key for event in self._invocation() if event.author in callers for key in event.actions.state_delta}
        positions = (key for key in keys if type(state.get(key)) in (int, list))
        return bool(began) and any(began.get(key) != self.given.digests.get(key) for key in positions)

    def _given_again(self, last: Record) -> set[str]:
        """Return the keys that the callers may have set since the last saga began. Older values always fit that one."""
        callers = self._callers()
        is_later = False
        left_over = dict[str, bool]()
        for event in self._active:
            is_later |= event.id == last.start.id
            is_given = is_later and event.author in callers
            for key, value in event.actions.state_delta.items():
                left_over[key] = not is_given and value_digest(value) == self.given.digests.get(key)
            if event.author in callers and text_of(event):
                left_over[TEXT] = not is_given
        keys = {key for key in (*self.given.digests, *self._text()) if not left_over.get(key)}
        return keys - self._own_keys()

    def _own_keys(self) -> set[str]:
        keys = {key for key in self._ctx.session.state if key.startswith("saga_")}
        return keys | output_keys(self._sequence.sub_agents)

    def _callers(self) -> set[str]:
        """Return the custom agents above the sequence. One that holds it in a field is known only by its events."""
        if custom := {ancestor.name for ancestor in ancestors(self._sequence) if is_custom(ancestor)}:
            return custom
        if self.is_node or self._sequence.parent_agent is not None:
            return set()
        before = takewhile(lambda event: event.author != self._sequence.name, self._invocation())
        authors = {event.author for event in before} - {USER}
        if not authors and len(self.records) > 1:
            return {""}  # Some agent has started these sagas, and no event names it.
        return authors

    def _text(self) -> dict[str, str]:
        """Return the digest of the callers' last text."""
        callers = self._callers()
        invocation = self._ctx.invocation_id
        events = (event for event in reversed(self._active) if event.invocation_id == invocation)
        text = next((text_of(event) for event in events if event.author in callers and text_of(event)), "")
        return {TEXT: value_digest(text)} if text else {}

    def given_metadata(self) -> dict[str, Any]:
        """Return the `GIVEN` metadata of a saga that begins now."""
        record = self.given.record(has_caller=bool(self._callers()))
        return {**record, "digests": record["digests"] | self._text()}

    def _entries(self, since: str) -> dict[str, Any]:
        """Return what this call of the runner knows about its earlier entries into the sequence."""
        key = f"amends:{self._sequence.name}:{self._path}:{self._ctx.branch}:{since}"
        return self._ctx.agent_states.setdefault(key, {})

    def _count_entry(self, since: str) -> int:
        """Return how often this call of the runner has entered the sequence before."""
        entries = self._entries(since)
        count: int = entries.get("count", 0)
        entries["count"] = count + 1
        return count

    def new_saga_id(self) -> str:
        ctx = self._ctx
        name = self._sequence.name
        earlier = sum(1 for record in records(ctx.session.events, name) if self._is_here(record.start))
        where = [self._path, ctx.branch or ""] if self._path or ctx.branch else []
        identity = digest(ctx.app_name, ctx.user_id, ctx.session.id, ctx.invocation_id, name, earlier, *where)
        return f"{slug(name)}-{identity}"

    def history(self, start: Event) -> History:
        inside = {descendant.name for descendant in descendants([self._sequence])}
        outside = {descendant.name for descendant in descendants([self._sequence.root_agent])} - inside
        outsiders = {name for name in outside if not self._finds(name)}
        return History(self._ctx.session, start, self._path, outsiders)

    def rewound(self) -> list[str]:
        """Return the open sagas of this sequence that a rewind has removed since it last ran."""
        events = self._ctx.session.events
        name = self._sequence.name
        own_events_and_rewinds = (
            event for event in reversed(events) if event.author == name or event.actions.rewind_before_invocation_id
        )
        last = next(own_events_and_rewinds, None)
        if last is None or last.author == name:
            return []
        active = {event.id for event in self._active}
        return [
            record.saga_id for record in records(events, name) if not record.decision and record.start.id not in active
        ]

    def reach(self, record: Record | None) -> list[str]:
        """Note that this run has reached a saga. For a new one, return the answered sagas that the run has passed.

        No sequence finds such a saga if a deploy has renamed or moved the one that began it.
        """
        reached = self._ctx.agent_states.setdefault("amends:reached", {})
        events = self._invocation()
        reached.update(dict.fromkeys(known.saga_id for known in self.records))
        last = next((event for event in reversed(events) if event.author == USER and event.content), None)
        answers = {response.id for response in last.get_function_responses()} if last else set[str]()
        if record or not answers or self.is_called or self._calling_path():
            return []
        passed: list[str] = []
        authors = {event.author for event in events if "saga_id" in event.actions.state_delta}
        for author in authors:
            for saga in records(events, author):
                if saga.ended or saga.saga_id in reached or is_parallel(saga.start.branch, self._ctx.branch):
                    continue
                calls = History(self._ctx.session, saga.start, "").calls()
                if any(call.call.id in answers for call in calls):
                    passed.append(saga.saga_id)
        return passed

    def abandoned(self) -> list[Record]:
        """Return the sagas that earlier invocations left unfinished here, if ADK cannot resume those invocations."""
        if self._ctx.is_resumable:
            return []
        sagas = records(self._active, self._sequence.name)
        earlier = (
            record for record in sagas if record.start.invocation_id != self._ctx.invocation_id and not record.ended
        )
        # Earlier releases had no agents after the outcome.
        return [
            record
            for record in earlier
            if STATE_KEYS in (record.start.custom_metadata or {}) and self._is_at(record.start)
        ]

    async def is_superseded(self) -> bool:
        """Return whether another run of this invocation has written to the session, for example a second approval."""
        known = self.known | {event.id for event in self._ctx.session.events}
        invocation = self._ctx.invocation_id
        stored = await stored_events(self._ctx)
        return any(event.invocation_id == invocation and event.id not in known for event in stored)

    @asynccontextmanager
    async def handing_over(self, saga: OpenSaga) -> AsyncGenerator[None]:
        """Leave the saga to a later run, if ADK stops this one only because that run continues it.

        Another run may have superseded this one. ADK also cancels a tool call when a parallel call pauses, and replays
        both after the answer.
        """
        try:
            yield
        except (GeneratorExit, asyncio.CancelledError):
            if self._is_in_tool and not self.cannot_pause(False) and self._is_paused():
                saga.detach()
            with suppress(Exception):  # If the session cannot be read, the saga rolls back.
                async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                    if await self.is_superseded():
                        saga.detach()
            raise

    def _is_paused(self) -> bool:
        if self._ctx.is_aborted:
            return False
        calls = tool_calls(self._ctx.session.events)
        return any(call.is_open for call in calls if call.event.invocation_id == self._ctx.invocation_id)

    def is_cut(self, record: Record) -> bool:
        """Return whether a rewind has removed some of a run's events, and left its start."""
        events = self._ctx.session.events
        active = {event.id for event in active_events(events)}
        start = next(number for number, event in enumerate(events) if event.id == record.start.id)
        return any(
            event.invocation_id == self._ctx.invocation_id and event.id not in active for event in events[start:]
        )

    def _runs_again(self, last: Record) -> bool:
        """Return whether a workflow retries the node or a loop repeats the agent, and no late answer woke it."""
        if not last.ended or last.decision is None or self.is_called or self._is_replayed:
            return False
        if self.is_node:
            decision_id = last.decision.id
            later = list(dropwhile(lambda event: event.id != decision_id, self._active))
            is_woken = any(event.author == USER and event.get_function_responses() for event in later)
            return bool(self._path) and not (last.is_committed or is_woken or self._is_caught(later))
        message = self._ctx.user_content
        parts = message.parts if message and message.parts else ()
        return not any(part.function_response for part in parts)

    def _is_caught(self, later: list[Event]) -> bool:
        """Return whether the calling node went on after a rollback. ADK runs a failed node again on each resume."""
        node = node_of(self._ctx)
        caller = self._calling_path()
        if not (node and caller):
            return False
        is_retry = any(context.attempt_count > 1 for context in (node, *nodes_above(self._ctx)))
        if is_retry:
            return False
        paths = (event.node_info.path for event in later if event.invocation_id == self._ctx.invocation_id)
        return any(
            path != caller and is_within(path, caller, "/") and not is_within(path, self._path, "/") for path in paths
        )

    def _finds(self, name: str) -> bool:
        return self._sequence.find_agent(name) is not None

    def _is_here(self, start: Event) -> bool:
        return start.invocation_id == self._ctx.invocation_id and self._is_at(start)

    def _is_at(self, start: Event) -> bool:
        ctx = self._ctx
        is_same_node = not self._path or start.node_info.path == self._path
        # Behind a transfer, ADK resumes a node on the branch of its last event.
        may_move = ctx.node_path and not self.is_called
        is_same_branch = is_within(ctx.branch, start.branch) if may_move else ctx.branch == start.branch
        return is_same_node and is_same_branch

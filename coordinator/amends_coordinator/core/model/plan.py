"""A saga definition without its protobuf types. The `definitions` package keeps the bindings and descriptors."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeAlias, assert_never

from amends_coordinator.core.model.ids import DefinitionVersion, Instant, Metadata, StepName, declared_name, item_name
from amends_coordinator.core.model.states import ACTION, Direction, FailurePolicy, Guarantee, OnUnknown, StepKind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Set

REJECTED_CODES = frozenset({"FAILED_PRECONDITION", "INVALID_ARGUMENT", "NOT_FOUND", "OUT_OF_RANGE", "ALREADY_EXISTS"})
"""Codes that gRPC libraries never generate, so they are the participant's own refusal."""

NOTHING_TO_UNDO_CODES = frozenset({"NOT_FOUND"})

MAX_REPLAYS = 3
"""The most attempts of a replay. They delay a rollback, which has a conditional compensation to fall back on."""

MAX_ITEMS = 1_000
"""The most items of one fan-out. Each decision visits all of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPlan:
    """A call's backoff and budget."""

    initial_delay_us: int
    maximum_delay_us: int
    total_timeout_us: int
    maximum_refusals: int
    maximum_attempts: int = 0
    """0 means no limit."""


class UnreadableResponseError(ValueError):
    """A condition or a fan-out reads a field that a response lacks, for example because its participant renamed it."""


class Rejection(NamedTuple):
    """A refusal that an OK response reports."""

    reason: str
    message: str
    metadata: Metadata = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CallPlan:
    """A step's action, compensation or lookup.

    Attributes:
        method: "package.Service/Method".
        needs_response: The request reads the action's response.
        by_key: The method finds its work by the action's idempotency key alone.
        rejected_codes: The action's status codes that count as a refusal.
        already_done_codes: The action's status codes that report an existing effect and trigger the lookup.
        nothing_to_undo_codes: The compensation's status codes that report nothing to undo.
        idempotency_window_us: How long after the first attempt the participant keeps a key. 0 means forever.
        guarantee_declared: The guarantee was stated explicitly and is not just the default.
        rejection_in: Returns the rejection that an OK response reports, if any.
        rejected_if: The condition of `rejection_in`, encoded for participants.
        barrier_annotated: The method's annotation declared a barrier when the definition was registered.
        comparable: Returns a request without the parts that differ between senders of an equal value.
    """

    method: str
    timeout_us: int
    retry: RetryPlan
    needs_response: bool = False
    by_key: bool = False
    rejected_codes: frozenset[str] = REJECTED_CODES
    already_done_codes: frozenset[str] = frozenset()
    nothing_to_undo_codes: frozenset[str] = NOTHING_TO_UNDO_CODES
    idempotency_window_us: int = 0
    guarantee_declared: bool = True
    rejection_in: Callable[[bytes], Rejection | None] | None = field(default=None, compare=False)
    rejected_if: str = ""
    barrier_annotated: bool = False
    comparable: Callable[[bytes], bytes] = field(default=bytes, compare=False)

    @property
    def finds_unanswered_work(self) -> bool:
        """Whether the call works without the action's response."""
        return self.by_key or not self.needs_response


NO_CALL = CallPlan(
    method="",
    timeout_us=0,
    retry=RetryPlan(initial_delay_us=0, maximum_delay_us=0, total_timeout_us=0, maximum_refusals=0),
)
"""The action of an undo-only step, a wait, or a fan-out as a whole."""


class StoredCall(Protocol):
    """The part of an intent that conditions and lists read."""

    @property
    def response(self) -> bytes | None: ...
    @property
    def bypassed(self) -> bool: ...
    @property
    def item_count(self) -> int: ...


class Payloads(NamedTuple):
    """A saga's input, and its actions by step name."""

    input: bytes
    actions: Mapping[StepName, StoredCall]


@dataclass(frozen=True, slots=True)
class SingleCallPlan:
    """An ordinary step, whose action succeeds once."""


@dataclass(frozen=True, slots=True)
class UndoOnlyPlan:
    """A step that has only a compensation, for work that was done before the saga started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ForEachPlan:
    """A fan-out. `item` is the plan of each item, and `count` reads the length of the list."""

    item: StepPlan
    concurrency: int
    count: Callable[[Payloads], int] = field(compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class SignalPlan:
    """A wait for a signal. `rejects` tests the signal's payload."""

    timeout_us: int
    rejects: Callable[[bytes], bool] | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class PollPlan:
    """Repeats an action until `is_done` accepts its response. `until` is that condition, encoded for participants."""

    interval_us: int
    is_done: Callable[[bytes], bool] = field(compare=False)
    until: str = ""


StepForm: TypeAlias = SingleCallPlan | PollPlan | SignalPlan | UndoOnlyPlan | ForEachPlan
"""How a step runs. A `match` on a form ends in `assert_never`, so that the type checker finds a missing case."""

SINGLE_CALL, UNDO_ONLY = SingleCallPlan(), UndoOnlyPlan()


@dataclass(frozen=True, slots=True, kw_only=True)
class StepPlan:
    """One step.

    Attributes:
        after: The steps that must succeed first.
        guarantee: The weakest guarantee of its calls, and at most `KEY` unless one service has them all.
        lookup_seals: A NOT_FOUND from the lookup can guarantee that the action never runs.
        settle_delay_us: How long after the last attempt's deadline an unsealed NOT_FOUND is trusted. None means never.
        at_most_once: The action is not retried after an unknown outcome.
        response_read: A later step, the compensation or the saga's output reads the action's response.
        when: A pure function that decides whether the step runs.
        item_of: The fan-out that this step is an item of.
    """

    name: StepName
    kind: StepKind
    after: tuple[StepName, ...]
    action: CallPlan
    compensation: CallPlan | None = None
    lookup: CallPlan | None = None
    participant: str = ""
    guarantee: Guarantee = Guarantee.KEY
    lookup_seals: bool = False
    on_unknown: OnUnknown = OnUnknown.COMPENSATE
    settle_delay_us: int | None = None
    at_most_once: bool = False
    response_read: bool = False
    when: Callable[[Payloads], bool] | None = field(default=None, compare=False)
    best_effort: bool = False
    form: StepForm = SINGLE_CALL
    item_of: ForEachPlan | None = None

    @property
    def has_flow(self) -> bool:
        """Whether `core.flow` starts this step."""
        return self.when is not None or self.item_of is not None or not self.has_action

    @property
    def has_timer(self) -> bool:
        """Whether the step can end by time alone, without an answer."""
        return self.best_effort or isinstance(self.form, SignalPlan)

    @property
    def has_action(self) -> bool:
        """Whether the step's own intent stands for a call or a client's effect."""
        match self.form:
            case SingleCallPlan() | PollPlan():
                return True
            case SignalPlan() | UndoOnlyPlan() | ForEachPlan():
                return False
            case _:
                assert_never(self.form)

    @property
    def declared(self) -> StepPlan:
        """The plan with the options that the definition gives this step. A fan-out keeps them in its item."""
        match self.form:
            case ForEachPlan():
                return self.form.item
            case SingleCallPlan() | PollPlan() | SignalPlan() | UndoOnlyPlan():
                return self
            case _:
                assert_never(self.form)

    @property
    def replay(self) -> CallPlan | None:
        """The call that stands in for a missing lookup before a barrier step with `rejected_if` is compensated.

        It repeats the action to get the stored response. An older barrier runs an action that it has not seen, like a
        delayed attempt, so a step that limits when its action may be repeated has no replay.
        """
        action, undo = self.action, self.compensation
        if action.rejection_in is None or undo is None or self.guarantee is not Guarantee.BARRIER:
            return None
        if self.lookup is not None or self.at_most_once or action.idempotency_window_us:
            return None
        return replace(action, retry=replace(undo.retry, maximum_attempts=MAX_REPLAYS, maximum_refusals=1))

    def calls(self) -> Iterator[tuple[Direction, CallPlan]]:
        """Yield every call that the step can send to a participant, including those of a fan-out's items."""
        step = self.declared
        plans = (ACTION, step.action), (Direction.COMPENSATION, step.compensation), (Direction.LOOKUP, step.lookup)
        return ((direction, call) for direction, call in plans if call is not None and call.method)

    def fanned_out(self, concurrency: int, count: Callable[[Payloads], int]) -> StepPlan:
        """Return a fan-out whose items each run this step."""
        return StepPlan(
            name=self.name,
            kind=self.kind,
            after=self.after,
            action=NO_CALL,
            participant=self.participant,
            best_effort=self.best_effort,
            form=ForEachPlan(item=self, concurrency=concurrency, count=count),
        )

    def call(self, direction: Direction) -> CallPlan:
        """Return the plan of one direction, or raise `KeyError` if the step has none."""
        if direction is ACTION:
            return self.action
        plan = self.compensation if direction is Direction.COMPENSATION else self.lookup or self.replay
        if plan is None:
            raise KeyError(f"step {self.name} has no {direction}")
        return plan


class _StepIndex(dict[StepName, StepPlan]):
    """Also resolves the items of a fan-out, for readers of a plan that is not expanded."""

    def __missing__(self, name: StepName) -> StepPlan:
        group = self.get(declared_name(name))
        if group is None or not isinstance(group.form, ForEachPlan):
            raise KeyError(name)
        return replace(group.form.item, name=name, item_of=group.form)


@dataclass(frozen=True)
class Plan:
    """A definition's steps in topological order. `on_compensated` steps are retriable and follow a rollback."""

    name: str
    version: DefinitionVersion
    steps: tuple[StepPlan, ...]
    timeout_us: int
    failure_policy: FailurePolicy = FailurePolicy.CONTINUE
    on_compensated: tuple[StepPlan, ...] = ()
    source: StoredDefinition | None = field(default=None, compare=False, repr=False)
    """Set on a step template, so that it can be compiled again without a ledger read."""

    def calls(self) -> Iterator[CallPlan]:
        """Yield every call that a saga of this plan can send to a participant."""
        return (call for step in self.by_name.values() for _, call in step.calls())

    def descendants_of(self, name: StepName) -> Set[StepName]:
        """Return the steps that must be compensated before this one."""
        return self.descendants[name]

    @cached_property
    def by_name(self) -> dict[StepName, StepPlan]:
        """All steps by name, including `on_compensated`."""
        return _StepIndex((step.name, step) for step in (*self.steps, *self.on_compensated))

    @cached_property
    def has_flow(self) -> bool:
        return any(step.has_flow for step in self.by_name.values())

    @cached_property
    def fan_outs(self) -> tuple[StepName, ...]:
        return tuple(step.name for step in self.steps if isinstance(step.form, ForEachPlan)) if self.has_flow else ()

    @cached_property
    def expanded(self) -> Callable[[tuple[int, ...]], Plan]:
        """Maps the item counts of `fan_outs` to a plan with one step per item. Each fan-out depends on its items."""
        return lru_cache(maxsize=64)(self._expand)

    def _expand(self, counts: tuple[int, ...]) -> Plan:
        count_of, steps = dict(zip(self.fan_outs, counts, strict=True)), list[StepPlan]()
        for step in self.steps:
            names = [item_name(step.name, index) for index in range(count_of.get(step.name, 0))]
            steps += (*(self.by_name[name] for name in names), replace(step, after=(*step.after, *names)))
        return replace(self, steps=tuple(steps))

    @cached_property
    def has_idempotency_window(self) -> bool:
        return any(call.idempotency_window_us > 0 for call in self.calls())

    @cached_property
    def has_timers(self) -> bool:
        return any(step.has_timer for step in self.by_name.values())

    @cached_property
    def starts_with_timer(self) -> bool:
        """Whether a step with a timer can start before any call is answered."""
        free: set[StepName] = set()
        for step in self.steps:
            if free.issuperset(step.after):
                if step.has_timer:
                    return True
                if step.when is not None or not step.has_action:
                    free.add(step.name)
        return False

    @cached_property
    def first_steps(self) -> tuple[StepPlan, ...]:
        return tuple(
            step.declared
            for step in self.steps
            if step.declared.action.method
            and all(isinstance(self.by_name[name].form, UndoOnlyPlan) for name in step.after)
        )

    @cached_property
    def point_of_no_return(self) -> StepName | None:
        """The pivot, or else the first retriable step. Without either, the commit is the point of no return."""
        for kind in (StepKind.PIVOT, StepKind.RETRIABLE):
            for step in self.steps:
                if step.kind is kind:
                    return step.name
        return None

    @cached_property
    def forward_only(self) -> frozenset[StepName]:
        """The steps that are never rejected: retriable, read-only after the point of no return, `on_compensated`."""
        behind: set[StepName] = set()
        for step in self.steps:
            follows = any(name == self.point_of_no_return or name in behind for name in step.after)
            if step.kind is StepKind.RETRIABLE or (step.kind is StepKind.READ_ONLY and follows):
                behind.add(step.name)
        return frozenset(behind).union(step.name for step in self.on_compensated)

    @cached_property
    def dependents(self) -> dict[StepName, tuple[StepName, ...]]:
        """For each step, the steps that directly depend on it."""
        found: dict[StepName, list[StepName]] = {step.name: [] for step in self.steps}
        for step in self.steps:
            for name in step.after:
                found[name].append(step.name)
        return {name: tuple(names) for name, names in found.items()}

    @cached_property
    def descendants(self) -> dict[StepName, frozenset[StepName]]:
        """For each step, all steps that depend on it, directly or through others."""
        found: dict[StepName, frozenset[StepName]] = {}
        for step in reversed(self.steps):
            direct = self.dependents[step.name]
            found[step.name] = frozenset(direct).union(*(found[name] for name in direct))
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredDefinition:
    """A registered definition. `content` is an immutable, fully resolved, serialised `amends.v1.SagaDefinition`."""

    name: str
    version: DefinitionVersion
    content: bytes
    created_time: Instant

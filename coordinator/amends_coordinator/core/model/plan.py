"""A saga definition without its protobuf types. The `definitions` package keeps the bindings and descriptors."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

from amends_coordinator.core.model.ids import DefinitionVersion, Instant, StepName
from amends_coordinator.core.model.states import ACTION, Direction, FailurePolicy, Guarantee, OnUnknown, StepKind

if TYPE_CHECKING:
    from collections.abc import Set

REJECTED_CODES = frozenset({"FAILED_PRECONDITION", "INVALID_ARGUMENT", "NOT_FOUND", "OUT_OF_RANGE", "ALREADY_EXISTS"})
"""Codes that gRPC libraries never generate, so they are the participant's own refusal."""

NOTHING_TO_UNDO_CODES = frozenset({"NOT_FOUND"})


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPlan:
    """A call's backoff and budget."""

    initial_delay_us: int
    maximum_delay_us: int
    total_timeout_us: int
    maximum_refusals: int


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

    @property
    def finds_unanswered_work(self) -> bool:
        """Whether the call works without the action's response."""
        return self.by_key or not self.needs_response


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

    def call(self, direction: Direction) -> CallPlan:
        """Return the plan of one direction, or raise `KeyError` if the step has none."""
        if direction is ACTION:
            return self.action
        plan = self.compensation if direction is Direction.COMPENSATION else self.lookup
        if plan is None:
            raise KeyError(f"step {self.name} has no {direction}")
        return plan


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

    def descendants_of(self, name: StepName) -> Set[StepName]:
        """Return the steps that must be compensated before this one."""
        return self.descendants[name]

    @cached_property
    def by_name(self) -> dict[StepName, StepPlan]:
        """All steps by name, including `on_compensated`."""
        return {step.name: step for step in (*self.steps, *self.on_compensated)}

    @cached_property
    def has_idempotency_window(self) -> bool:
        calls = [call for step in self.by_name.values() for call in (step.action, step.compensation, step.lookup)]
        return any(call is not None and call.idempotency_window_us > 0 for call in calls)

    @cached_property
    def first_steps(self) -> tuple[StepPlan, ...]:
        return tuple(step for step in self.steps if not step.after)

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
        return {s.name: tuple(d.name for d in self.steps if s.name in d.after) for s in self.steps}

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

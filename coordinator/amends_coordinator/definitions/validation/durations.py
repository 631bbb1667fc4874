"""Timeouts, delays and budgets of a definition: their defaults and their ranges."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from amends._protocol.definitions.retries import LONG_DEFAULTS_US, MINIMUM_ATTEMPTS, SHORT_DEFAULTS_US, total_delay_us
from amends._protocol.long_steps import LONGEST_TIMEOUT, SHORTEST_HEARTBEAT
from amends.v1 import saga_definition_pb2 as pb

if TYPE_CHECKING:
    from google.protobuf.duration_pb2 import Duration

    from amends.v1 import annotations_pb2
    from amends_coordinator.definitions.errors import ViolationList

MILLISECOND_US = 1_000
SECOND_US = 1_000_000
HOUR_US = 3_600 * SECOND_US
DAY_US = 24 * HOUR_US

CALL_TIMEOUT_US = 5 * SECOND_US
REFUSAL_COUNT = 10
MAX_REFUSALS = 10_000
MAX_ATTEMPTS = 10_000
LONGEST_WINDOW_US = 3_650 * DAY_US


@dataclass(frozen=True, slots=True)
class Budget:
    """Default retry settings for one kind of call."""

    initial_delay_us: int
    maximum_delay_us: int
    total_timeout_us: int
    longest_total_us: int = 30 * DAY_US


SHORT_BUDGET = Budget(*SHORT_DEFAULTS_US)
"""For actions up to and including the pivot: a client is waiting, and the saga can still roll back."""

LONG_BUDGET = Budget(*LONG_DEFAULTS_US)
"""For calls that must succeed: actions after the point of no return, compensations and lookups."""

OVERTIME_US = HOUR_US
"""How long after its first attempt a pivot is still repeated through an outage. Providers keep keys for longer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DurationRule:
    """The default and maximum of a duration field. A field without a default may stay unset."""

    path: str
    default_us: int | None
    longest_us: int

    def fill(self, duration: Duration, violations: ViolationList, *, given: bool) -> int | None:
        """Apply the default or validate the given value. Return microseconds, or None if unset or invalid."""
        if not given:
            if self.default_us is not None:
                duration.FromMicroseconds(self.default_us)
            return self.default_us

        if abs(duration.nanos) > 999_999_999 or duration.seconds * duration.nanos < 0:
            violations.add(self.path, "invalid duration: nanos must be under 1 s and have the same sign as seconds")
            return None

        duration_us = duration.seconds * SECOND_US + int(duration.nanos / 1_000)
        if not MILLISECOND_US <= duration_us <= self.longest_us:
            default = "" if self.default_us is None else f" for {readable(self.default_us)}"
            violations.add(
                self.path,
                f"{readable(duration_us)} is out of range; choose from 1 ms to {readable(self.longest_us)},"
                f" or leave it out{default}",
            )
            return None
        return duration_us


def readable(duration_us: int) -> str:
    """Format a duration in the largest unit that divides it."""
    for unit_us, unit in ((DAY_US, "days"), (HOUR_US, "h"), (SECOND_US, "s"), (MILLISECOND_US, "ms")):
        if duration_us and duration_us % unit_us == 0:
            return "1 day" if duration_us == DAY_US else f"{duration_us // unit_us} {unit}"
    return f"{duration_us} us" if duration_us else "0 s"


def fill_call_timeout(call: pb.Call, annotated: Duration | None, path: str, violations: ViolationList) -> None:
    """Resolve a call's timeout from the call, the annotation or the default, in that order."""
    if not call.HasField("timeout") and annotated is not None:
        call.timeout.CopyFrom(annotated)
    rule = DurationRule(path=f"{path}.timeout", default_us=CALL_TIMEOUT_US, longest_us=HOUR_US)
    rule.fill(call.timeout, violations, given=call.HasField("timeout"))


def fill_long_step(annotated: annotations_pb2.StepOptions, path: str, violations: ViolationList) -> None:
    """Validate the heartbeat in a method's annotation, and give the annotation the default timeout of a long step."""
    heartbeat = annotated.heartbeat
    heartbeat_s = heartbeat.seconds + heartbeat.nanos / 1e9
    if not SHORTEST_HEARTBEAT.total_seconds() <= heartbeat_s <= LONGEST_TIMEOUT.total_seconds():
        violations.add(f"{path}.method", "the heartbeat in its annotation is out of range; choose from 100 ms to 1 h")
    if not annotated.HasField("timeout"):
        annotated.timeout.FromTimedelta(LONGEST_TIMEOUT)


def fill_idempotency_window(call: pb.Call, annotated: Duration | None, path: str, violations: ViolationList) -> None:
    """Resolve a call's idempotency window from the call or the annotation. Unset means forever."""
    if not call.HasField("idempotency_window") and annotated is not None:
        call.idempotency_window.CopyFrom(annotated)
    rule = DurationRule(path=f"{path}.idempotency_window", default_us=None, longest_us=LONGEST_WINDOW_US)
    rule.fill(call.idempotency_window, violations, given=call.HasField("idempotency_window"))


def fill_retry(policy: pb.RetryPolicy, budget: Budget, path: str, violations: ViolationList) -> None:
    """Validate a retry policy and fill its unset fields from `budget`."""
    initial = DurationRule(path=f"{path}.initial_delay", default_us=budget.initial_delay_us, longest_us=HOUR_US)
    initial_us = initial.fill(policy.initial_delay, violations, given=policy.HasField("initial_delay"))
    # This precedes `maximum_delay`, because its default depends on whether the user has set that field.
    requested_us = None if policy.HasField("maximum_delay") else HOUR_US
    requested = DurationRule(path=f"{path}.maximum_requested_delay", default_us=requested_us, longest_us=HOUR_US)
    requested.fill(policy.maximum_requested_delay, violations, given=policy.HasField("maximum_requested_delay"))
    default_maximum_us = max(budget.maximum_delay_us, initial_us or 0)
    maximum = DurationRule(path=f"{path}.maximum_delay", default_us=default_maximum_us, longest_us=HOUR_US)
    maximum_us = maximum.fill(policy.maximum_delay, violations, given=policy.HasField("maximum_delay"))
    if initial_us is not None and maximum_us is not None and initial_us > maximum_us:
        violations.add(
            f"{path}.maximum_delay",
            f"must be at least initial_delay ({readable(initial_us)}), got {readable(maximum_us)}",
        )

    total = DurationRule(
        path=f"{path}.total_timeout", default_us=budget.total_timeout_us, longest_us=budget.longest_total_us
    )
    total.fill(policy.total_timeout, violations, given=policy.HasField("total_timeout"))

    if not 0 <= policy.maximum_attempts <= MAX_ATTEMPTS:
        violations.add(f"{path}.maximum_attempts", f"must be from 1 to {MAX_ATTEMPTS}, got {policy.maximum_attempts}")
    if policy.maximum_refusal_count == 0:
        policy.maximum_refusal_count = REFUSAL_COUNT
    elif not 1 <= policy.maximum_refusal_count <= MAX_REFUSALS:
        violations.add(
            f"{path}.maximum_refusal_count",
            f"{policy.maximum_refusal_count} is out of range; choose from 1 to {MAX_REFUSALS},"
            f" or leave it out for {REFUSAL_COUNT}",
        )


def has_default_limits(policy: pb.RetryPolicy) -> bool:
    """Whether a filled policy has the maximum delays that `fill_retry` gives to one that sets neither."""
    is_default = policy.maximum_delay.ToMicroseconds() in (SHORT_BUDGET.maximum_delay_us, LONG_BUDGET.maximum_delay_us)
    return is_default and policy.maximum_requested_delay.ToMicroseconds() == HOUR_US


def has_default_initial_delay(policy: pb.RetryPolicy) -> bool:
    """Whether a filled policy has the `initial_delay` of the budget whose `maximum_delay` it has."""
    budget = LONG_BUDGET if policy.maximum_delay.ToMicroseconds() == LONG_BUDGET.maximum_delay_us else SHORT_BUDGET
    return policy.initial_delay.ToMicroseconds() == budget.initial_delay_us


def has_default_total(call: pb.Call, step: pb.Step) -> bool:
    """Whether a filled call's `total_timeout` is a default. A stored definition tells that only by the value."""
    policy = call.retry
    is_action = call == step.action
    if policy.explicit_total_timeout or (is_action and step.HasField("poll")):
        return False

    total_us = policy.total_timeout.ToMicroseconds()
    is_long = total_us == LONG_BUDGET.total_timeout_us
    if not is_action or (step.kind == pb.STEP_KIND_RETRIABLE and not step.best_effort):
        return is_long
    # A read-only or tried step has the long budget if it follows the point of no return.
    has_long_delay = policy.maximum_delay.ToMicroseconds() == LONG_BUDGET.maximum_delay_us
    return total_us == SHORT_BUDGET.total_timeout_us or (is_long and has_long_delay)


def may_end_early(call: pb.Call) -> bool:
    """Whether slow attempts can use up a filled call's `total_timeout` before the last of `MINIMUM_ATTEMPTS`."""
    policy = call.retry
    count = min(policy.maximum_attempts or MINIMUM_ATTEMPTS, MINIMUM_ATTEMPTS)
    delays_us = total_delay_us(count, policy.initial_delay.ToMicroseconds(), policy.maximum_delay.ToMicroseconds())
    return (count - 1) * call.timeout.ToMicroseconds() + delays_us >= policy.total_timeout.ToMicroseconds()

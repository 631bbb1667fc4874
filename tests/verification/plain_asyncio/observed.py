"""What a program did in a rehearsal. A release's process pickles these records for the test."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass
class Attempt:
    """One attempt of a call. `status_code` is empty if the coordinator stopped waiting for the answer."""

    saga_id: str
    step: str
    direction: str
    fault: str | None
    start_s: float
    end_s: float = 0
    status_code: str = ""


@dataclass
class Observed:
    """The counterpart of `Expected`, and more.

    Attributes:
        reports: The warnings, and the error of a run that has failed.
        state: The state in which the saga ended or stopped for an operator. It is None if a run has failed.
        reason: The reason of the saga's failure.
        effects: The saga's id and the step's name of each effect that was not undone.
        end_s: The virtual time at which the saga ended or stopped.
        crowd_ends: How many sagas of the crowd had each combination of `state`, `unproven` and `needs_operator`.
        crowd_end_s: When the last of them ended or stopped.
        check_status: The exit status of `amends check --strict`.
        rollback_times_s: When each saga began to roll back, by its id.
    """

    result: object = None
    calls: list = field(default_factory=list)
    compensated: list = field(default_factory=list)
    reports: list = field(default_factory=list)
    state: str | None = None
    reason: str = ""
    unproven: bool = False
    needs_operator: bool = False
    effects: set = field(default_factory=set)
    end_s: float = 0
    crowd_ends: Counter = field(default_factory=Counter)
    crowd_end_s: float = 0
    check_status: int | None = None
    attempts: list = field(default_factory=list, repr=False)
    rollback_times_s: dict = field(default_factory=dict, repr=False)
    timeline: str = field(default="", repr=False)

    def summary(self):
        return "\n".join([self.timeline, *self.reports])

    def attempts_by_call(self, direction):
        """Return the attempts of each call in that direction, by the saga's id and the step's name."""
        calls = {}
        for attempt in self.attempts:
            if attempt.direction == direction:
                calls.setdefault((attempt.saga_id, attempt.step), []).append(attempt)
        return calls

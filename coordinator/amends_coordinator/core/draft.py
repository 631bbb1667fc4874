"""Builds a `Decision` by collecting changed rows and effects."""

from __future__ import annotations

from collections import Counter
from types import MappingProxyType
from typing import TYPE_CHECKING, TypedDict, Unpack

from msgspec.structs import replace

from amends_coordinator.core.model.decision import Decision, Records
from amends_coordinator.core.model.effects import CALL_OF, Effect, Park
from amends_coordinator.core.model.ids import DeadLetterId, Instant, Metadata, StepName
from amends_coordinator.core.model.plan import Payloads
from amends_coordinator.core.model.saga import (
    FIRST_ATTEMPTS_KEPT,
    LAST_ATTEMPTS_KEPT,
    Attempt,
    DeadLetter,
    Failure,
    IndexedIntents,
    Intent,
    Saga,
)
from amends_coordinator.core.model.states import (
    ACTION,
    PENDING,
    DeadLetterReason,
    Direction,
    IntentState,
    Outcome,
    Resolution,
    SagaState,
)
from amends_coordinator.core.transitions import IntentMove, SagaMove, move_intent, move_saga

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from amends_coordinator.core.model.answer import Answer
    from amends_coordinator.core.model.client import AddedStep, ClientPlan, ClientSession
    from amends_coordinator.core.model.events import EventContext


INFORMATIONAL = frozenset({DeadLetterReason.ABORT_TOO_LATE, DeadLetterReason.TIMED_OUT, DeadLetterReason.LATE_REPORT})
"""Dead letters that block no call."""


class IntentChanges(TypedDict, total=False):
    """The fields of `Intent` that a decision may change."""

    state: IntentState
    attempt: int
    attempts: tuple[Attempt, ...]
    attempts_left_out: Mapping[str, int]
    next_attempt_time: Instant | None
    unsettled: bool
    refusals: int
    spent_us: int
    spent_attempts: int
    unsent_us: int
    request: bytes
    response: bytes | None
    last_error: str
    last_code: str
    error_metadata: Metadata
    key_forced: bool
    resolution: Resolution | None
    resolved_by: str


class SagaChanges(TypedDict, total=False):
    """The fields of `Saga` that a decision may change."""

    state: SagaState
    failure: Failure | None
    point_of_no_return_passed: bool
    unproven: bool
    compensations_owed: int
    deadline_time: Instant
    client: ClientSession


class Draft:
    """A decision in progress. All changes go through the draft, so the records cannot miss one.

    Rows are immutable. Methods that change an intent return the new row, which the caller must use from then on.
    """

    def __init__(self, saga: Saga, at: EventContext) -> None:
        self.plan = saga.plan
        self.at = at
        self.saga = saga
        """The saga row. Its `intents` are stale until `finished`; use `intent` instead."""
        self._before = saga
        self._index = None if saga.client is None else IndexedIntents.of(saga.intents)
        if self._index is None:
            self._intents = {(intent.step, intent.direction): intent for intent in saga.intents}
        else:
            self._intents = dict(self._index.by_key)
        self._owed: dict[StepName, None] | None = None
        self._steps: tuple[AddedStep, ...] = ()
        self._changed: dict[tuple[StepName, Direction], Intent] = {}
        self._announced: dict[tuple[StepName, Direction], None] = {}
        self._letters = {letter.id: letter for letter in saga.dead_letters} if saga.dead_letters else {}
        self._letters_changed: dict[DeadLetterId, None] = {}
        self._effects: list[Effect] = []
        self._progressed = False
        if self.plan.fan_outs:
            self.expand_plan()

    def expand_plan(self) -> None:
        """Add the items of started fan-outs to `plan`. The saga keeps its declared plan."""
        groups = (self.intent(name, ACTION) for name in self.saga.plan.fan_outs)
        self.plan = self.saga.plan.expanded(tuple(0 if group is None else group.item_count for group in groups))

    @property
    def payloads(self) -> Payloads:
        return Payloads(self.saga.input, {action.step: action for action in self.actions})

    @property
    def intents(self) -> tuple[Intent, ...]:
        return tuple(self._intents.values())

    @property
    def actions(self) -> list[Intent]:
        return [intent for intent in self._intents.values() if intent.direction is ACTION]

    @property
    def pending(self) -> list[Intent]:
        if self._index is not None:
            return self._index.pending_after(self._changed)
        return [intent for intent in self._intents.values() if intent.state is PENDING]

    @property
    def dead_letters(self) -> Collection[DeadLetter]:
        return self._letters.values()

    def intent(self, step: StepName, direction: Direction) -> Intent | None:
        return self._intents.get((step, direction))

    def owed_steps(self, is_owed: Callable[[StepName], bool]) -> dict[StepName, None]:
        """Return the steps that a rollback has yet to undo. Unchanged steps keep the result of the last decision."""
        known = None if self._index is None else self._index.owed
        if known is None:
            self._owed = {step.name: None for step in self.plan.steps if is_owed(step.name)}
        else:
            self._owed = dict(known)
            for name, _ in self._changed:
                if not is_owed(name):
                    self._owed.pop(name, None)
        return self._owed

    def add_step(self, plan: ClientPlan, step: AddedStep) -> None:
        """Extend the saga's plan."""
        self.plan = plan.extended([step])
        self.saga = replace(self.saga, plan=self.plan)
        self._steps += (step,)

    def put(self, intent: Intent, **changes: Unpack[IntentChanges]) -> Intent:
        """Add or update an intent and return the new row."""
        key = intent.key
        row = self._changed[key] = self._intents[key] = replace(intent, updated_time=self.at.now, **changes)
        return row

    def move(self, intent: Intent, move: IntentMove, **changes: Unpack[IntentChanges]) -> Intent:
        """Apply a state transition, clear the backoff, and close the dead letters of a parked intent."""
        if intent.state is IntentState.PARKED:
            for letter in self.open_letters(intent.step, intent.direction):
                self.close_dead_letter(letter)
        self._progressed = True
        changes["state"] = move_intent(intent.state, move)
        changes["next_attempt_time"] = None
        return self.put(intent, **changes)

    def announce(self, intent: Intent, deadline_time: Instant) -> None:
        """Record the next attempt and add the effect that sends it."""
        number = intent.attempt + 1
        self._progressed = self._progressed or number == 1
        attempts = (*intent.attempts, Attempt(number=number, node=self.at.node, start_time=self.at.now))
        left_out = intent.attempts_left_out
        if len(attempts) > FIRST_ATTEMPTS_KEPT + LAST_ATTEMPTS_KEPT:
            attempts, left_out = _trim_attempts(attempts, left_out)
        self.put(intent, attempt=number, attempts=attempts, attempts_left_out=left_out, next_attempt_time=None)
        if intent.by_client:
            return
        self._announced[intent.step, intent.direction] = None
        self._effects.append(CALL_OF[intent.direction](intent.step, number, deadline_time))

    def close_attempt(self, intent: Intent, answer: Answer) -> Intent:
        """Record the outcome of the latest attempt."""
        *before, last = intent.attempts
        if answer.reason and self.saga.client is not None:
            last = replace(last, reason=answer.reason)
        if last.barrier_missing and answer.outcome is Outcome.UNKNOWN:
            self.change(unproven=True)
        elif last.barrier_missing and answer.outcome is Outcome.SUCCEEDED:
            pass  # the mark stays, because the barrier may have no row for this success
        elif last.barrier_missing or before:  # the latest attempt inherits the mark, because older ones are dropped
            last = replace(last, barrier_missing=bool(before) and before[-1].barrier_missing)
        attempts = (
            *before,
            replace(last, end_time=self.at.now, status_code=answer.status_code, outcome=answer.outcome),
        )
        if answer.status_code == "OK" and answer.response is not None:
            return self.put(intent, attempts=attempts)
        metadata = () if self.saga.client is None else answer.metadata
        return self.put(
            intent, attempts=attempts, last_error=answer.message, last_code=answer.status_code, error_metadata=metadata
        )

    def move_saga(self, move: SagaMove) -> None:
        self._progressed = True
        self.change(state=move_saga(self.saga.state, move))

    def change(self, **changes: Unpack[SagaChanges]) -> None:
        self.saga = replace(self.saga, **changes)

    def open_dead_letter(
        self,
        step: StepName | None,
        direction: Direction | None,
        reason: DeadLetterReason,
        error: str,
        *,
        report: bytes | None = None,
    ) -> None:
        number = len(self._letters) + 1
        where = f"{step or '-'}/{direction.value.lower() if direction else '-'}"
        letter = DeadLetter(
            id=DeadLetterId(f"{self.saga.id}/{where}/{number}"),
            step=step,
            direction=direction,
            reason=reason,
            last_error=error,
            opened_time=self.at.now,
            report=report,
        )
        self._letters[letter.id] = letter
        self._letters_changed[letter.id] = None
        self.effect(Park(letter))

    def close_dead_letter(self, letter: DeadLetter) -> None:
        self._letters[letter.id] = replace(letter, closed_time=self.at.now)
        self._letters_changed[letter.id] = None

    def open_letters(self, step: StepName, direction: Direction) -> tuple[DeadLetter, ...]:
        """Return the open dead letters that block a call."""
        return tuple(
            letter
            for letter in self._letters.values()
            if letter.closed_time is None
            and letter.step == step
            and letter.direction is direction
            and letter.reason not in INFORMATIONAL
        )

    def park(self, intent: Intent, reason: DeadLetterReason) -> None:
        """Suspend a call until an operator decides."""
        if intent.state is not IntentState.PARKED:
            self.move(intent, IntentMove.PARK)
        self.open_dead_letter(intent.step, intent.direction, reason, intent.last_error)

    def effect(self, effect: Effect) -> None:
        self._effects.append(effect)

    def mark_progress(self) -> None:
        """Advance `progress_time` even if no state changes."""
        self._progressed = True

    def finished(self, due_time: Instant | None) -> Decision:
        """Return the decision, with the saga's next due time."""
        before, saga = self._before, self.saga
        now = max(self.at.now, saga.created_time)  # list queries and durations rely on this order
        rows_changed = self._changed or self._letters_changed or self._steps or saga != before
        if not rows_changed and due_time == before.due_time:
            return Decision(before, Records(), tuple(self._effects), changed=False)
        intents, letters_changed = self._intents, self._letters_changed
        records = Records(
            intents=tuple(self._changed.values()),
            dead_letters=tuple([self._letters[key] for key in letters_changed]) if letters_changed else (),
            announced=tuple([intents[key] for key in self._announced]) if self._announced else (),
            steps=self._steps,
        )
        decided = replace(
            saga,
            intents=tuple(intents.values())
            if self._index is None
            else self._index.updated(records.intents, owed=self._owed),
            dead_letters=tuple(self._letters.values()) if letters_changed else saga.dead_letters,
            due_time=due_time,
            updated_time=now,
            progress_time=now if self._progressed else saga.progress_time,
            ended_time=now if saga.state.ended and saga.ended_time is None else saga.ended_time,
        )
        return Decision(decided, records, tuple(self._effects), changed=True)


def _trim_attempts(
    attempts: tuple[Attempt, ...], left_out: Mapping[str, int]
) -> tuple[tuple[Attempt, ...], Mapping[str, int]]:
    """Replace the oldest middle attempt by a count under its status code."""
    oldest = attempts[FIRST_ATTEMPTS_KEPT]
    counts = Counter(left_out)
    counts[oldest.status_code or "NO_ANSWER"] += 1
    kept = (*attempts[:FIRST_ATTEMPTS_KEPT], *attempts[FIRST_ATTEMPTS_KEPT + 1 :])
    return kept, MappingProxyType(dict(counts))

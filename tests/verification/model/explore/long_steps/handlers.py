"""The participant of a long step: how its attempts end, what it reports, and what its work leaves behind."""

from dataclasses import replace

from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.reports import SILENT, STOPPED, Progress
from amends_coordinator.core.model.states import Direction, Guarantee, Outcome, StepKind
from tests.verification.model.answers import NOT_FOUND, OK, REFUSED
from tests.verification.model.explore.canonical import NEW_CHECKPOINT
from tests.verification.model.explore.long_steps.scenarios import HEARTBEAT_US
from tests.verification.model.explore.participants import Memory, Participant

ALIVE = Progress(heartbeat_us=HEARTBEAT_US)
ADVANCED = Progress(heartbeat_us=HEARTBEAT_US, checkpoint=NEW_CHECKPOINT)

# Results are compared without their reports, so each has a status code or a reason of its own.
HAS_STOPPED = AttemptResult(outcome=Outcome.UNKNOWN, status_code="CANCELLED", reason=STOPPED, progress=ALIVE)
HAS_RAISED = AttemptResult(outcome=Outcome.UNKNOWN, status_code="UNKNOWN", progress=ALIVE)
HAS_RAISED_LATER = replace(HAS_RAISED, status_code="INTERNAL", progress=ADVANCED)
HANGS = AttemptResult(outcome=Outcome.UNKNOWN, status_code="DEADLINE_EXCEEDED", reason=SILENT, progress=ALIVE)


class LongParticipant(Participant):
    """Without a barrier, an action works in pieces that are safe to repeat. With one, it is a single transaction.

    A copy in `Truth.actions` is a delayed request or a handler that hangs. The inherited `UNKNOWN` is a broken call.
    """

    @property
    def has_checkpoints(self):
        return self.step.guarantee is not Guarantee.BARRIER

    def reports(self, number, direction):
        """Yield each report that a running handler may make, with the next state."""
        yield ALIVE, number
        if self.scenario.slower:
            yield Progress(heartbeat_us=2 * HEARTBEAT_US), number
        if self.has_checkpoints:
            early_stop_us = HEARTBEAT_US if self.scenario.embedded else 0
            report = Progress(heartbeat_us=HEARTBEAT_US, checkpoint=NEW_CHECKPOINT, early_stop_us=early_stop_us)
            yield report, self._number(self._with_piece(self.truths[number], direction))

    def _all_responses(self, truth, direction):
        yield from super()._all_responses(truth, direction)
        if not self.step.call(direction).heartbeat_us:
            return

        yield HAS_STOPPED, self._with_piece(truth, direction)
        yield HAS_RAISED, self._with_piece(truth, direction)
        yield HANGS, self._copied(truth, direction)
        if self.has_checkpoints:
            yield HAS_RAISED_LATER, self._with_piece(truth, direction)

    def _works_in_pieces(self, direction):
        is_long_action = direction is Direction.ACTION and self.step.action.heartbeat_us
        return is_long_action and self.has_checkpoints and not self.step.only_reads

    def _with_piece(self, truth, direction):
        if not self._works_in_pieces(direction) or self.step.kind is StepKind.READ_ONLY:
            return truth
        memory = Memory.DONE if truth.memory is Memory.DONE else Memory.PARTLY_DONE
        return truth._replace(memory=memory, effects=1, standing=1)

    def _copied(self, truth, direction):
        if not self._works_in_pieces(direction):
            return super()._copied(truth, direction)
        return self._with_piece(truth, direction)._replace(actions=1)

    def _all_arrivals(self, truth):
        if not self._works_in_pieces(Direction.ACTION):
            yield from super()._all_arrivals(truth)
        elif truth.actions:
            awake = self._with_piece(truth, Direction.ACTION)._replace(actions=0)
            yield f"a handler of {self.step.name} wakes, and does one more piece", awake

    def _processed(self, truth, direction):
        if not self._works_in_pieces(Direction.ACTION) or self.step.kind is StepKind.READ_ONLY:
            yield from super()._processed(truth, direction)
        elif direction is Direction.ACTION:
            yield OK, truth._replace(memory=Memory.DONE, effects=1, standing=1)
            yield REFUSED, truth
        elif direction is Direction.LOOKUP:
            yield (OK if truth.memory is Memory.DONE else NOT_FOUND), truth
        else:
            yield from self._with_key(truth, direction)

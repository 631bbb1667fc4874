"""The participant of a long step: how its attempts end, what it reports, and what its work leaves behind."""

from dataclasses import replace

from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.reports import SILENT, STOPPED, Ending, Progress
from amends_coordinator.core.model.states import Direction, Guarantee, Outcome, StepKind
from tests.verification.model.answers import NOT_FOUND, OK, REFUSED, REFUSED_MIDWAY, TRY_LATER, UNKNOWN
from tests.verification.model.explore.canonical import NEW_CHECKPOINT
from tests.verification.model.explore.long_steps.scenarios import HEARTBEAT_US
from tests.verification.model.explore.participants import Memory, Participant

ALIVE = Progress(heartbeat_us=HEARTBEAT_US)
ADVANCED = Progress(heartbeat_us=HEARTBEAT_US, checkpoint=NEW_CHECKPOINT)

# Results are compared without their reports, so each has a status code, a reason or a message of its own.
HAS_STOPPED = AttemptResult(outcome=Outcome.UNKNOWN, status_code="CANCELLED", reason=STOPPED, progress=ALIVE)
HAS_RAISED = AttemptResult(outcome=Outcome.UNKNOWN, status_code="UNKNOWN", progress=ALIVE)
HAS_RAISED_LATER = replace(HAS_RAISED, status_code="INTERNAL", progress=ADVANCED)
HANGS = AttemptResult(outcome=Outcome.UNKNOWN, status_code="DEADLINE_EXCEEDED", reason=SILENT, progress=ALIVE)
WAS_SHUT_DOWN = replace(HAS_RAISED, message="shut down", ending=Ending.SHUT_DOWN)
HAS_REFUSED = replace(REFUSED_MIDWAY, progress=ALIVE, ending=Ending.REFUSED)
HAS_REFUSED_LATER = replace(HAS_REFUSED, message="after a piece", progress=ADVANCED)
IS_PUT_OFF = replace(TRY_LATER, message="put off", progress=ALIVE, ending=Ending.TRY_LATER)
IS_PUT_OFF_LATER = replace(IS_PUT_OFF, message="after a piece", progress=ADVANCED)
FOUND_WHOLE = replace(OK, message="whole")
FOUND_PART = replace(OK, response=b"part")
FOUND_RETURNED = replace(FOUND_WHOLE, message="returned", progress=ALIVE, ending=Ending.RETURNED)


class LongParticipant(Participant):
    """Without a barrier, an action works in pieces that are safe to repeat. With one, it is a single transaction.

    A copy in `Truth.actions` is a delayed request or a handler that hangs. The inherited `UNKNOWN` is a broken call.

    A lookup that accepts a part of the work breaks a documented rule. The coordinator can notice that only after a
    checkpoint, so the lookup does so only then.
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
            yield report, self._number(self._with_checkpoint(self.truths[number], direction))

    def _all_responses(self, truth, direction):
        yield from super()._all_responses(truth, direction)
        if not self.step.call(direction).heartbeat_us:
            return

        yield HAS_STOPPED, self._with_piece(truth, direction)
        yield HAS_RAISED, self._with_piece(truth, direction)
        yield HANGS, self._copied(truth, direction)
        if self.has_checkpoints:
            yield HAS_RAISED_LATER, self._with_checkpoint(truth, direction)
        if self.scenario.half_done and self._works_in_pieces(direction):
            yield from self._endings(truth)

    def _endings(self, truth):
        """Yield the other ends of an action. Its work may be whole although its reply is lost."""
        worked = self._with_piece(truth, Direction.ACTION)
        advanced = self._with_checkpoint(truth, Direction.ACTION)

        yield WAS_SHUT_DOWN, worked
        yield HAS_REFUSED_LATER, advanced
        yield IS_PUT_OFF_LATER, advanced
        if truth.has_checkpoint:
            yield HAS_REFUSED, worked
            yield IS_PUT_OFF, worked
        if worked.effects:
            yield UNKNOWN, worked._replace(memory=Memory.DONE)

    def _with_checkpoint(self, truth, direction):
        is_noted = self.scenario.half_done and self._works_in_pieces(direction)
        return self._with_piece(truth, direction)._replace(has_checkpoint=truth.has_checkpoint or is_noted)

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
            yield from ((answer, truth) for answer in self._findings(truth))
        else:
            yield from self._with_key(truth, direction)

    def _findings(self, truth):
        if truth.memory is Memory.DONE:
            return (FOUND_WHOLE, FOUND_RETURNED) if truth.has_checkpoint else (OK,)
        if truth.memory is Memory.PARTLY_DONE and truth.has_checkpoint and not self.scenario.whole:
            return NOT_FOUND, FOUND_PART
        return (NOT_FOUND,)

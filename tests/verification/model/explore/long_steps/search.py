"""Adds reports, and the handlers that are cut off, to the search of declared sagas."""

from typing import NamedTuple

from amends_coordinator.core.model.events import Adopted, Reported, Woken
from amends_coordinator.core.model.instructions import DIRECTION_OF
from amends_coordinator.core.model.states import DeadLetterReason, Direction, SagaState, StepKind
from tests.verification.model.explore.canonical import NODE
from tests.verification.model.explore.explorer import Explorer
from tests.verification.model.explore.graph import Graph
from tests.verification.model.explore.inputs import LONG_US, NOW, moment
from tests.verification.model.explore.long_steps import rules
from tests.verification.model.explore.long_steps.handlers import LongParticipant
from tests.verification.model.explore.long_steps.scenarios import HEARTBEAT_US, long_plan_of
from tests.verification.model.explore.rules import Move
from tests.verification.model.explore.shapes import TICK_US


class TimedEdge(NamedTuple):
    """An `Edge` with its duration, the calls that it makes, and the handlers that it cuts off, with their lifetimes."""

    label: str
    target: int
    left: tuple
    took_us: int = 0
    calls: tuple = ()
    cut_off: tuple = ()


class LongGraph(Graph):
    def reported_progress(self, number, place, progress):
        """Return the transitions for one report of a call in flight."""
        key = number, place, progress
        if key not in self._answers:
            saga = self.sagas[number]
            call = self._in_flight(saga, place)
            event = Reported(NOW, *call.key, call.attempt, progress)
            self._answers[key] = tuple(self._decided(saga, event, f"{call.step} reports {progress}"))
        return self._answers[key]

    def _all_edges(self, saga):
        yield from super()._all_edges(saga)
        if any(letter.reason is DeadLetterReason.TERMINATED for letter in saga.dead_letters):
            yield from self._while_operator_waits(saga)
        if self.scenario.embedded and rules.long_calls(saga):
            for left_us in (0, HEARTBEAT_US):
                event = Adopted(moment(LONG_US), lease_left_us={NODE: left_us})
                yield from self._decided(saga, event, f"a node adopts the saga {left_us} us before a lease ends")

    def _while_operator_waits(self, saga):
        """A saga that needs an operator has no timer, so nothing else would let its handlers stop."""
        if saga.due_time is None or saga.due_time > LONG_US:
            yield from self._decided(saga, Woken(moment(TICK_US)), "the operator waits")

    def _check(self, move, label, *, is_command):
        super()._check(move, label, is_command=is_command)
        self.broken.extend((violation, label) for violation in rules.violations(move))

    def _edge(self, before, decision, cause, label):
        edge = super()._edge(before, decision, cause, label)
        move = Move(before, cause, decision)
        calls = tuple((call.step, DIRECTION_OF[type(call)]) for call in move.calls)
        return TimedEdge(label, edge.target, edge.left, cause.at.now, calls, tuple(rules.cut_off_handlers(move)))


class LongExplorer(Explorer):
    """The last element of a state has each handler that is cut off, with the time for which it may still work."""

    def __init__(self, scenario, **options):
        super().__init__(scenario, **options)
        self.graph = LongGraph(scenario, long_plan_of(scenario))
        self._participants = [LongParticipant(step, scenario) for step in self.graph.steps]

    def _next(self, state):
        yield from super()._next(state)
        for place in self.graph.facts[state[0]].in_flight:
            step, direction = place
            if not self.graph.steps[step].call(direction).heartbeat_us:
                continue
            for progress, truth in self._participants[step].reports(state[step + 1], direction):
                worked = (*state[: step + 1], truth, *state[step + 2 :])
                for edge in self.graph.reported_progress(state[0], place, progress):
                    yield edge.label, self._follow(worked, edge)

    def _follow(self, state, edge):
        if state[0] < 0:
            state = (*state, ())
        *after, handlers = super()._follow(state, edge)
        if not isinstance(edge, TimedEdge):
            return (*after, handlers)

        older = [(key, left_us - edge.took_us) for key, left_us in handlers]
        alive = sorted({(key, left_us) for key, left_us in (*older, *edge.cut_off) if left_us > 0})
        for key, _ in alive:
            for violation in _overlaps(key, edge.calls):
                self.graph.broken.append((violation, edge.label))
        return (*after, tuple(alive))

    def _reach(self, parent, label, state):
        super()._reach(parent, label, state)
        facts = self.graph.facts[state[0]]
        if facts.state is not SagaState.COMPENSATED or facts.unproven:
            return

        # `truths` finds the piece that such a handler adds to a compensatable step, but skips a step without an undo.
        for number, participant in enumerate(self._participants):
            may_wake = participant.truths[state[number + 1]].actions
            if may_wake and participant.step.kind is StepKind.READ_ONLY and not facts.excused[number]:
                violation = f"S4: the rollback is proven, but a handler of {participant.step.name} may still work"
                self._report(violation, state, "now")


def _overlaps(handler, calls):
    """Yield a violation for each new call that must wait for a live handler."""
    step, direction = handler
    for called_step, called_direction in calls:
        if called_step == step:
            promise = "S2" if called_direction is direction else "S5"
            yield f"{promise}: the {called_direction.lower()} of {step} is called while its handler may still work"
        elif direction is Direction.ACTION and called_direction is Direction.COMPENSATION:
            yield f"S5: {called_step} is compensated while the handler of {step} may still work"


def explore_long(scenario, **options):
    """Explore one scenario. `options` are those of `Explorer`."""
    return LongExplorer(scenario, **options).explore()

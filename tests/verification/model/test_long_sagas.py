"""Random histories of longer sagas, under the model checker's rules but with exact times, jitter and attempt counts."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from amends_coordinator.core.decide import decide
from amends_coordinator.core.model.events import Adopted, AttemptEnded, Started, Woken
from amends_coordinator.core.model.states import FailurePolicy, Guarantee
from tests.verification.model.answers import ANSWERS, OK, UNKNOWN
from tests.verification.model.explore.evidence import after_answer, unsupported_claims
from tests.verification.model.explore.graph import new_saga
from tests.verification.model.explore.inputs import NOW, moment, with_failed_bindings
from tests.verification.model.explore.participants import Truth
from tests.verification.model.explore.rules import Move, violations
from tests.verification.model.explore.scenarios import legal_orders
from tests.verification.model.explore.shapes import TICK_US, Scenario, plan_of, step_of

pytestmark = pytest.mark.model

MAX_RECOVERY_EVENTS = 300
ORDERS = st.one_of(st.sampled_from(legal_orders(length)) for length in range(3, 7))
OPTIONS = st.builds(
    Scenario,
    shape=st.just(""),
    lookup=st.booleans(),
    needs_response=st.booleans(),
    guarantee=st.sampled_from(Guarantee),
    refusals=st.integers(1, 3),
    rounds=st.integers(1, 4),
)
CHOICES = st.tuples(st.integers(0, 10_000), st.integers(0, 3), st.floats(0.0, 0.999), st.integers(0, 20))
"""The event, the binding outcome, the jitter and the ticks that pass first."""


@st.composite
def plans(draw):
    plan = plan_of(Scenario(shape=draw(ORDERS), policy=draw(st.sampled_from(FailurePolicy))))
    return replace(plan, steps=tuple(step_of(step.name, step.kind, step.after, draw(OPTIONS)) for step in plan.steps))


class History:
    """One saga, checked after every event."""

    def __init__(self, plan):
        self.saga = new_saga(plan)
        self.truths = {step.name: Truth() for step in plan.steps}
        self.apply(Started(NOW))

    def possible_events(self, ticks=1, jitter=0.0):
        """Yield the possible next events. The first is the one that happens without faults."""

        def at(time):
            return moment(max(self.now, time) + ticks * TICK_US, jitter)

        for intent in self.saga.intents:
            for answer in ANSWERS[intent.direction] if intent.in_flight else ():
                delayed = replace(answer, retry_delay_us=ticks * TICK_US) if ticks % 3 == 1 and answer != OK else answer
                yield AttemptEnded(at(0), intent.step, intent.direction, intent.attempt, delayed)
        yield Woken(at(self.saga.due_time or 0))
        yield Adopted(at(0))
        yield Woken(at(self.saga.deadline_time))
        yield Adopted(at(self.saga.deadline_time))

    def apply(self, event, binding=0):
        variants = list(
            with_failed_bindings(self.saga, decide(self.saga, event), event, Scenario(shape="", bindings=True))
        )
        move = Move(self.saga, event, variants[binding % len(variants)])
        if isinstance(event, AttemptEnded):
            self.truths[event.step] = after_answer(self.truths[event.step], event.direction, event.answer)
        for step, direction in move.abandoned:
            self.truths[step] = after_answer(self.truths[step], direction, UNKNOWN)
        self.saga = move.saga
        self.now = event.at.now
        assert not violations(move, is_command=False), event
        assert not list(unsupported_claims(self.saga, list(self.truths.values()))), event


@pytest.mark.slow
@settings(max_examples=200)
@given(plan=plans(), choices=st.lists(CHOICES, max_size=40))
def test_random_history_keeps_every_promise_and_ends(plan, choices):
    """S1 to S6, S8, S11, L1: any answers, crashes and timeouts, after which participants return OK."""
    history = History(plan)
    for index, binding, jitter, ticks in choices:
        events = list(history.possible_events(ticks, jitter))
        history.apply(events[index % len(events)], binding)
    for _ in range(MAX_RECOVERY_EVENTS):
        if history.saga.due_time is not None:
            history.apply(next(history.possible_events()))
    assert history.saga.due_time is None
    assert history.saga.state.ended or history.saga.attention_required

"""Collects the spans of a saga. Every write gets a new `SagaTraces`, as if another node had loaded the saga."""

import itertools
from collections import Counter
from random import Random
from types import SimpleNamespace

from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

from amends_coordinator.core.decide import decide
from amends_coordinator.core.model.commands import RetryDeadLetter
from amends_coordinator.core.model.events import AttemptEnded, Woken
from amends_coordinator.core.operations.command_rules import decide_command
from amends_coordinator.core.tracing import EXPORTED_STATES, Sampling
from amends_coordinator.ports.ledger import NodeRow
from amends_coordinator.telemetry.tracing import SagaTraces
from tests.support.core.sagas import at
from tests.verification.model.explore.functions.moves import first_state, moves
from tests.verification.model.histories import History


class Backend(SpanProcessor):
    """Receives the spans of one saga, and records its outcomes as `amends.saga.ended` counts them."""

    def __init__(self, saga, *, ratio=1.0):
        self.saga = saga
        self.spans = []
        self.outcomes = []
        self._ratio = ratio
        self._clock = itertools.count(0.001, 0.001)
        provider = TracerProvider(resource=Resource({}), shutdown_on_exit=False, active_span_processor=self)
        self._tracer = provider.get_tracer("model")

    def on_end(self, span):
        self.spans.append(span)

    def traces(self):
        return SagaTraces(self._tracer, sampling=Sampling(ratio=self._ratio), queued_s=3)

    def now(self, skip_s=0):
        self._clock = itertools.count(next(self._clock) + skip_s, 0.001)
        return at(next(self._clock))

    def write(self, decision):
        before = self.saga
        self.saga = decision.saga
        self.traces().saga_written(before, decision)
        if self.saga.state is not before.state and self.saga.state in EXPORTED_STATES:
            self.outcomes.append(self.saga.state)

    def decide(self, event):
        self.write(decide(self.saga, event))

    def answer(self, result):
        call = next(each for each in self.saga.intents if each.in_flight)
        self.decide(AttemptEnded(self.now(), *call.key, call.attempt, result))

    def repair(self, letter):
        self.write(decide_command(self.saga, RetryDeadLetter(at=self.now(), letter=letter.id)))
        self.decide(Woken(self.now()))

    async def export_lost_spans(self, node, *, heartbeat_time, fenced_time):
        stored = SimpleNamespace(saga=self.saga, owner=None, purged=None)

        def returns(value):
            async def method(*_, **__):
                return value

            return method

        ledger = SimpleNamespace(
            list_nodes=returns([NodeRow(node_id=node, started_time=0, heartbeat_time=heartbeat_time, fenced=True)]),
            list_sagas=returns(SimpleNamespace(sagas=[stored], next=None)),
            load=returns(stored),
            shared=True,
        )
        self.spans.clear()
        await self.traces().export_lost_spans(ledger, node, fenced_time=fenced_time)

    @property
    def attempts(self):
        keys = ("amends.step", "amends.direction", "amends.attempt")
        return [tuple(span.attributes[key] for key in keys) for span in self.spans if keys[2] in span.attributes]

    @property
    def states(self):
        return [span.attributes["amends.saga.state"] for span in self.spans if "amends.saga.state" in span.attributes]

    @property
    def duplicates(self):
        counts = Counter(span.context.span_id for span in self.spans)
        return [(span.name, dict(span.attributes)) for span in self.spans if counts[span.context.span_id] > 1]


class TickingHistory(History):
    """No two writes have the same time, as on a real clock."""

    def _cause(self):
        self._now += 1
        return super()._cause()


def as_decision(before, saga):
    """Return the write that leads from one version of a saga to the next."""
    intents = [intent for intent in saga.intents if intent != before.intent(*intent.key)]
    letters = [letter for letter in saga.dead_letters if letter not in before.dead_letters]
    return SimpleNamespace(saga=saga, records=SimpleNamespace(intents=intents, dead_letters=letters))


def function_history(scenario, seed):
    """Yield the versions of a saga function's saga in a random history."""
    rng = Random(seed)
    state = first_state(scenario)
    yield state.saga
    for _ in range(40):
        if successors := [after for _, after, _ in moves(scenario, state) if after.saga != state.saga]:
            state = rng.choice(successors)
            yield state.saga

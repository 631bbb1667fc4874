"""The transition tables are complete and have no unreachable rows.

A shape such as "C-P" is a compensatable step and then a pivot. `shapes.Scenario` explains the notation.
"""

from enum import Enum

import pytest

from amends_coordinator.core import draft
from amends_coordinator.core.model.states import DeadLetterReason, Direction, Guarantee, IntentState, Outcome, SagaState
from amends_coordinator.core.transitions import (
    INTENT_TRANSITIONS,
    SAGA_TRANSITIONS,
    IntentMove,
    SagaMove,
    move_intent,
    move_saga,
)
from tests.verification.model.answers import ANSWERS
from tests.verification.model.explore.explorer import explore
from tests.verification.model.explore.functions.scenarios import FunctionScenario
from tests.verification.model.explore.functions.search import explore_function
from tests.verification.model.explore.parents import ParentScenario, explore_parent
from tests.verification.model.explore.repairs.scenarios import DECLARED
from tests.verification.model.explore.repairs.search import explore_repairs
from tests.verification.model.explore.shapes import Scenario

pytestmark = pytest.mark.model

WRITTEN_BY_THE_LEDGER = {DeadLetterReason.UNREADABLE}
"""Reasons of dead letters that the core never opens."""

SCENARIOS = (
    Scenario(shape="C", operator=True, terminate=True, wiring=True, executor_fails=True, crashes=False, timeouts=False),
    Scenario(shape="C", guarantee=Guarantee.KEY, operator=True, park=True, timeouts=False, outages=False),
    Scenario(shape="C", guarantee=Guarantee.KEY, crashes=False, timeouts=False, outages=False),
    Scenario(shape="P", operator=True, soft_aborts=True),
    Scenario(shape="R", operator=True, wiring=True),
    Scenario(shape="R", guarantee=Guarantee.KEY, already_done=True, refusals=2),
    Scenario(shape="O", terminate=True),
    *(Scenario(shape=shape, outages=False) for shape in ("U-O!-O?-W", "W~", "S-T", "O+", "O+~")),
    Scenario(shape="R!-W", operator=True, terminate=True),
    Scenario(shape="R~", guarantee=Guarantee.KEY, already_done=True),
    Scenario(shape="P-R", operator=True, terminate=True, crashes=False, timeouts=False, outages=False),
)
"""Scenarios that together take every transition, except those of a child, a saga function and a retry."""


@pytest.mark.slow
def test_every_row_of_the_tables_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    """S8: the tables define what is legal, so they must not allow more than the core needs."""
    sagas: set[tuple[SagaState, SagaMove]] = set()
    intents: set[tuple[IntentState, IntentMove]] = set()

    def watched_saga(state: SagaState, move: SagaMove) -> SagaState:
        sagas.add((state, move))
        return move_saga(state, move)

    def watched_intent(state: IntentState, move: IntentMove) -> IntentState:
        intents.add((state, move))
        return move_intent(state, move)

    reasons: set[DeadLetterReason] = set()
    monkeypatch.setattr(draft, "move_saga", watched_saga)
    monkeypatch.setattr(draft, "move_intent", watched_intent)
    original = draft.Draft.open_dead_letter

    def watched_letter(self: draft.Draft, *where: object, **details: object) -> None:
        reasons.update(what for what in where if isinstance(what, DeadLetterReason))
        original(self, *where, **details)

    monkeypatch.setattr(draft.Draft, "open_dead_letter", watched_letter)
    for scenario in SCENARIOS:
        assert not explore(scenario).broken
    assert not explore_parent(ParentScenario(shape="O@")).broken
    assert not explore_function(FunctionScenario("try", 0, handles=True, final=True)).broken
    assert not explore_repairs(DECLARED).broken
    assert sagas == set(SAGA_TRANSITIONS)
    assert intents == set(INTENT_TRANSITIONS)
    assert reasons | WRITTEN_BY_THE_LEDGER == set(DeadLetterReason) - {DeadLetterReason.LATE_REPORT}  # client-driven


def test_tables_cover_every_enum_member() -> None:
    reached = {SagaState.RUNNING, *SAGA_TRANSITIONS.values()}
    assert reached == set(SagaState)
    assert {IntentState.PENDING, *INTENT_TRANSITIONS.values()} == set(IntentState)
    assert {move for _, move in SAGA_TRANSITIONS} == set(SagaMove)
    assert {move for _, move in INTENT_TRANSITIONS} == set(IntentMove)
    assert {answer.outcome for answers in ANSWERS.values() for answer in answers} == set(Outcome)
    assert set(ANSWERS) == set(Direction)


@pytest.mark.parametrize("state", [state for state in SagaState if state.ended])
def test_final_states_have_no_transitions(state: SagaState) -> None:
    """S8: `COMMITTED` and `COMPENSATED` never change."""
    assert not [row for row in SAGA_TRANSITIONS if row[0] is state]


@pytest.mark.parametrize(
    "members", [SagaState, IntentState, Direction, Outcome, DeadLetterReason], ids=lambda e: e.__name__
)
def test_values_are_names(members: type[Enum]) -> None:
    """The ledger stores member names, which keeps SQL queries readable."""
    assert all(member.value == member.name for member in members)

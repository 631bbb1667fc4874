"""The records of why a saga is unproven. The transcripts of other modules show which event records which."""

import pytest
from msgspec.structs import replace

from amends_coordinator.core.decide import decide
from amends_coordinator.core.explanations.assumptions import (
    MAX_ASSUMPTIONS,
    Assumption,
    explain_assumptions,
    was_restored,
    with_assumption,
)
from amends_coordinator.core.model.events import Delivered
from amends_coordinator.core.model.links import Check, Links
from amends_coordinator.core.model.states import SagaState
from tests.support.core.sagas import at, saga_of, step

pytestmark = pytest.mark.unit

UNRECORDED = ([], Assumption.UNRECORDED.value)


def test_steps_beyond_the_limit_are_reported_as_unrecorded():
    saga = saga_of(step("pay"))
    items = [f"pay.{index}" for index in range(2 * MAX_ASSUMPTIONS)]

    for item in items:
        saga = with_assumption(saga, Assumption.APPLIED_ONCE, item)
        saga = with_assumption(saga, Assumption.APPLIED_ONCE, item)

    assert explain_assumptions(saga) == [(items[:MAX_ASSUMPTIONS], Assumption.APPLIED_ONCE.value), UNRECORDED]


def test_a_restore_is_recorded_beyond_the_limit():
    """An abort would otherwise withdraw a queued pivot that may have run after the backup."""
    saga = saga_of(step("pay"))
    for index in range(MAX_ASSUMPTIONS):
        saga = with_assumption(saga, Assumption.APPLIED_ONCE, f"pay.{index}")

    assert was_restored(with_assumption(saga, Assumption.NOTHING_LOST_IN_RESTORE))


@pytest.mark.parametrize("links", [None, Links(assumptions=(("OF_A_NEWER_RELEASE", ""),))])
def test_mark_from_another_release_gets_general_advice(links):
    saga = replace(saga_of(step("pay")), unproven=True, links=links)

    assert explain_assumptions(saga) == [UNRECORDED]


def test_delivery_that_began_before_an_assumption_does_not_bring_the_check_back():
    check = Check(actor="ada", claimed_actor="", reason="no charge remains", time=at(0).now)
    checked = replace(saga_of(step("pay")), state=SagaState.COMMITTED, unproven=True, links=Links(check=check))
    delivered = Delivered(at(1), replace(checked.links, notified=1))

    assumed = with_assumption(checked, Assumption.APPLIED_ONCE, "pay")
    saga = decide(assumed, delivered).saga

    assert saga.links.notified == 1
    assert saga.check is None

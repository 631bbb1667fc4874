"""The records of why a saga is unproven. The transcripts of other modules show which event records which."""

import pytest
from msgspec.structs import replace

from amends_coordinator.core.assumptions import MAX_ASSUMPTIONS, Assumption, explain_assumptions, with_assumption
from amends_coordinator.core.model.links import Links
from tests.support.core.sagas import saga_of, step

pytestmark = pytest.mark.unit

UNRECORDED = ([], Assumption.UNRECORDED.value)


def test_steps_beyond_the_limit_are_reported_as_unrecorded():
    saga = saga_of(step("pay"))
    items = [f"pay.{index}" for index in range(2 * MAX_ASSUMPTIONS)]

    for item in items:
        saga = with_assumption(saga, Assumption.APPLIED_ONCE, item)
        saga = with_assumption(saga, Assumption.APPLIED_ONCE, item)

    assert explain_assumptions(saga) == [(items[:MAX_ASSUMPTIONS], Assumption.APPLIED_ONCE.value), UNRECORDED]


@pytest.mark.parametrize("links", [None, Links(assumptions=(("OF_A_NEWER_RELEASE", ""),))])
def test_mark_from_another_release_gets_general_advice(links):
    saga = replace(saga_of(step("pay")), unproven=True, links=links)

    assert explain_assumptions(saga) == [UNRECORDED]

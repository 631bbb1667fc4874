"""A test's expected value equals a result whatever details the result also has."""

from dataclasses import replace

import pytest

from amends import SagaFailure
from amends.testing import Answer
from amends_coordinator.core.model.states import Outcome

pytestmark = pytest.mark.unit

OK = Answer(outcome=Outcome.SUCCEEDED, status_code="OK")


@pytest.mark.parametrize(
    ("expected", "added"),
    [
        (SagaFailure("a", "SOLD_OUT", "NOT_FOUND", ""), {"metadata": {"sku": "tea"}}),
        (OK, {"metadata": (("sku", "tea"),), "unguarded": True, "row_withheld": True}),
    ],
)
def test_added_fields_are_not_compared(expected, added):
    found = replace(expected, **added)
    assert found == expected
    assert hash(found) == hash(expected)

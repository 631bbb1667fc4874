"""The chaos audit detects each kind of damage."""

import pytest

from tests.e2e.chaos.audit import judge

DONE, UNDONE = "COMMITTED", "COMPENSATED"


@pytest.mark.parametrize(
    ("expected", "state", "result", "counts", "kind"),
    [
        (DONE, DONE, DONE, [(1, 0), (1, 0)], None),
        (UNDONE, UNDONE, UNDONE, [(1, 1), (0, 0)], None),
        (DONE, DONE, DONE, [(1, 0), (0, 0)], "inconsistent"),
        (DONE, DONE, DONE, [(1, 1)], "inconsistent"),
        (UNDONE, UNDONE, UNDONE, [(1, 0)], "inconsistent"),
        (UNDONE, UNDONE, UNDONE, [(0, 1)], "inconsistent"),
        (DONE, UNDONE, UNDONE, [(1, 1)], "inconsistent"),
        (DONE, None, DONE, [(1, 0)], "inconsistent"),
        (DONE, DONE, "CoordinatorUnavailableError()", [(1, 0)], "inconsistent"),
        (DONE, "RUNNING", DONE, [(1, 0)], "unfinished"),
        (DONE, DONE, None, [(1, 0)], "unfinished"),
        (DONE, DONE, DONE, [(2, 0)], "duplicated"),
        (UNDONE, UNDONE, UNDONE, [(1, 2)], "duplicated"),
    ],
)
def test_judge(expected, state, result, counts, kind):
    assert judge(expected, state, result, counts) == kind

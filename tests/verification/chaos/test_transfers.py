"""The chaos test's audit finds sagas that overlap or pass each other."""

import pytest

from tests.verification.chaos.transfers import Run, Transfer, turn_problems

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("entries", "second_sent_s", "expected"),
    [
        ("aabb", 2, []),
        ("aba", 0, ["S14: a overlaps another saga on A"]),
        ("bbaa", 2, ["S14: b has passed a on A"]),
        ("bbaa", 0, []),
    ],
    ids=["in_turn", "overlap", "out_of_order", "concurrent_starts"],
)
def test_entries_of_an_account_are_judged(entries, second_sent_s, expected):
    """S14: the checker reports sagas that overlap or pass each other on an account, unless they started together."""
    transfer = Transfer(["A"], is_declined=False)
    runs = {
        "a": Run("a", "patient", transfer, aborts=False, sent_s=0, acknowledged_s=1),
        "b": Run("b", "patient", transfer, aborts=False, sent_s=second_sent_s, acknowledged_s=3),
    }
    writers = [runs[saga_id] for saga_id in entries]
    assert list(turn_problems("A", writers, created_times={"a": 1, "b": 2})) == expected

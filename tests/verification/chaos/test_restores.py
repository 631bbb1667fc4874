"""The audit of a long step finds attempts that overlap, and files that contradict the saga's result."""

import pytest

from amends import Committed, Compensated
from tests.support.restores.audit import overlap_problems, result_problems
from tests.support.restores.instance import HEARTBEAT_S, Event, Instance, Order

pytestmark = pytest.mark.unit


def journal(story):
    """Read events such as "chunk:2", with the attempt after the colon. A "silence" lasts longer than a heartbeat."""
    events = []
    time_s = 0
    for word in story.split():
        if word == "silence":
            time_s += HEARTBEAT_S + 1
        else:
            kind, _, attempt = word.partition(":")
            events.append(Event(kind, int(attempt or 0), None, 0, time_s))
    return events


@pytest.mark.parametrize(
    ("story", "problem_count"),
    [
        ("create begin:1 chunk:1 end:1 begin:2 chunk:2 end:2 delete", 0),
        ("create begin:1 begin:2 chunk:1 end:1", 1),
        ("create begin:1 delete chunk:1 end:1", 1),
        ("create begin:1 silence begin:2 chunk:1 end:1", 0),
        ("create begin:1 silence begin:2 chunk:1 chunk:1 end:1", 1),
    ],
    ids=["in_turn", "overlap", "write_after_deletion", "hung_step_stops", "hung_step_goes_on"],
)
def test_only_a_silent_attempt_may_be_overtaken_and_only_by_one_chunk(story, problem_count):
    assert len(list(overlap_problems(journal(story)))) == problem_count


@pytest.fixture
def instance(tmp_path):
    created = Instance(Order(str(tmp_path), chunk_count=2))
    created.create()
    created.hurry()
    return created


def test_commit_needs_every_chunk(instance):
    instance.copy(1, attempt=1)

    (problem,) = result_problems(instance, Committed("order", None))

    assert "missing_chunks=[0]" in problem


@pytest.mark.parametrize(("unproven", "problem_count"), [(True, 0), (False, 1)])
def test_only_an_unproven_rollback_may_leave_a_chunk(instance, unproven, problem_count):
    instance.delete()
    instance.copy(0, attempt=1)
    result = Compensated("order", reason="ABORTED", failure=None, unproven=unproven)

    problems = list(result_problems(instance, result))

    assert len(problems) == problem_count

"""Which failures are an incident. The tests run in virtual time."""

import asyncio
from dataclasses import replace

import pytest

from amends_coordinator.core.model.saga import Attempt, Intent
from amends_coordinator.engine.failing_methods import judge
from tests.coordinator.engine.cluster import in_cluster
from tests.coordinator.engine.mailroom import HEAD, OK, Mailroom, mail, start
from tests.support.engine.running import LOST, NOT_SENT

pytestmark = [pytest.mark.unit, pytest.mark.virtual_time]

RAISED = replace(LOST, status_code="UNKNOWN", message="raised KeyError")
TIMED_OUT = replace(LOST, status_code="DEADLINE_EXCEEDED", message="no answer")
TRY_LATER = replace(NOT_SENT, status_code="UNAVAILABLE", message="busy")


@pytest.mark.parametrize("count", [1, pytest.param(4 * HEAD, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("result", "duration_s"),
    [(RAISED, 0.1), (TRY_LATER, 0.1), (NOT_SENT, 0.1), (TIMED_OUT, 10)],
    ids=["raises", "busy", "unreachable", "hangs"],
)
@in_cluster
async def test_every_node_names_a_failing_method_until_it_recovers(cluster, count, result, duration_s):
    nodes = [await Mailroom(HEAD).join(cluster) for _ in range(2)]
    for node in nodes:
        node.participants.answer = lambda _: asyncio.sleep(duration_s, result)
    await start(nodes[0], mail(), count)

    await asyncio.sleep(23)
    for node in nodes:
        (failing,) = await node.engine.waits.failing_methods()
        assert failing.steps == ["send"]
        assert failing.saga_count == count
        assert failing.example.last_error == result.message

    for node in nodes:
        node.participants.answer = lambda _: asyncio.sleep(0.1, OK)
    await asyncio.sleep(30)
    assert await nodes[1].engine.waits.failing_methods() == []


@pytest.mark.parametrize(
    ("results", "call_count", "is_incident"),
    [
        pytest.param([RAISED], 1, False, id="one failed attempt"),
        pytest.param([RAISED], 3, True, id="one failed attempt of several calls"),
        pytest.param([TRY_LATER], 8, False, id="a requested delay"),
        pytest.param([RAISED, OK, OK, RAISED], 1, False, id="a poll with scattered failures"),
        pytest.param([OK, RAISED, RAISED], 1, True, id="a poll that keeps failing"),
    ],
)
def test_only_lasting_and_repeated_failures_are_an_incident(results, call_count, is_incident):
    attempts = tuple(
        Attempt(number=number, node="n", start_time=number, outcome=result.outcome, status_code=result.status_code)
        for number, result in enumerate(results, start=1)
    )
    call = Intent(step="send", direction="ACTION", method="m/Send", attempts=attempts, created_time=0, updated_time=9)

    assert bool(judge(call_count, [call] * call_count, before=9)) is is_incident
    assert judge(call_count, [call] * call_count, before=0) is None

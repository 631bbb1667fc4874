"""The amends-action-target header and the choice of participant."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec import structs

from amends_coordinator.core.model.answer import AttemptResult
from amends_coordinator.core.model.barrier import BarrierTerms
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.ports.participants import CallRequest
from tests.support.participant.attempts import Directory, caller_of, compensation, listening


async def called(request: CallRequest, *names: str) -> tuple[AttemptResult, list[dict[str, str | bytes]]]:
    """Make the call. Return its answer and the metadata that the server received."""
    received: list[dict[str, str | bytes]] = []
    async with listening(received) as address, caller_of(Directory(names, address)) as participants:
        answer = await participants.call(request)
    return answer, received


@pytest.mark.parametrize(("has_it", "target"), [("bank-a", "same"), ("bank-b", "other"), ("", "other")])
async def test_action_target_header(has_it: str, target: str) -> None:
    """S4: only the participant that received the action may report that there is nothing to undo."""
    request = compensation(participant="bank-a", action_participant=has_it)
    answer, received = await called(request, "bank-a", "bank-b")
    assert answer.outcome is Outcome.SUCCEEDED
    assert [call["amends-action-target"] for call in received] == [target]


@pytest.mark.parametrize(
    ("names", "why"),
    [
        ((), "no participant announces bank.Desk; start one"),
        (("bank-a",), "no participant announces bank.Desk; start one"),
        (("bank-a", "bank-b"), "2 participants serve bank.Desk: bank-a, bank-b; name one in the step"),
    ],
    ids=["none", "one that came since", "two"],
)
async def test_call_without_a_recorded_participant_is_not_sent(names: tuple[str, ...], why: str) -> None:
    """S1, S2: a key goes only to the participant recorded in the ledger."""
    answer, received = await called(compensation(participant=""), *names)
    assert answer.outcome == Outcome.NOT_SENT
    assert received == []
    assert answer.message.startswith(why)


async def test_compensation_prefers_the_instance_of_its_action() -> None:
    """S4: any other instance may have gained a barrier that has no row for the action."""
    at_first = []
    at_second = []
    rows = []
    directory = SimpleNamespace(instances=lambda **_: rows)

    async with listening(at_first) as first, listening(at_second) as second, caller_of(directory) as participants:
        (row,) = Directory(("bank-a",), first).instances(service="bank.Desk", participant="bank-a")
        rows.append(row)
        request = compensation(participant="bank-a", action_participant="bank-a")

        request = structs.replace(
            request, barrier=BarrierTerms(row_instances=(await participants.call(request)).instances)
        )
        rows[:] = [replace(row, instance_id="new", address=second)]
        assert (await participants.call(request)).row_withheld

        rows[:] = [replace(row, instance_id="new.checked", address=second)]
        assert not (await participants.call(request)).row_withheld

        rows.append(row)
        assert not any([(await participants.call(request)).row_withheld for _ in range(2)])

    targets = [[call["amends-action-target"] for call in calls] for calls in (at_first, at_second)]
    assert targets == [["same"] * 3, ["other"] * 2]

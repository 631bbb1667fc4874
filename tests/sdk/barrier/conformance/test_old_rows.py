"""A row proves only the work that is still there, of the request that wrote it (S3, S4)."""

from dataclasses import replace
from datetime import timedelta

import grpc
import pytest
from sqlalchemy import text

from amends import Rejected
from amends._protocol.request_hashes import encodings_of, hashes_header, request_hash
from tests.support.barrier.participant import SERVICE, Step
from timeline.v1 import timeline_pb2 as pb

pytestmark = [pytest.mark.conformance, pytest.mark.every_driver]

OK = grpc.StatusCode.OK
METHOD = f"{SERVICE}/Do"
ACTION_KEY = "s-1/do/action"
FORWARD = (("amends-forward", "1"),)
REPLAY = (("amends-replay", "1"),)


def run_of(name, *, age_s=0, headers=(), **options):
    """Return a step whose action has this request. Each run of a saga has its own step time."""
    encodings = encodings_of(pb.DoRequest(name=name).SerializeToString(), pb.DoRequest)
    step = Step(
        saga_id="s-1", headers=(("amends-action-hashes", hashes_header([METHOD], encodings)), *headers), **options
    )
    return replace(step, step_time=step.step_time - timedelta(seconds=age_s))


def earlier(name="ten", **options):
    return run_of(name, age_s=60, **options)


def change_rows(participant, statement, **values):
    with participant.database.outside.begin() as connection:
        connection.execute(text(statement), values)


def is_reused(answer, key=ACTION_KEY):
    names_the_key = f"key {key} " in answer.text and "use a new saga id" in answer.text
    has_reason = b"BARRIER_KEY_REUSED" in answer.trailers.get("grpc-status-details-bin", b"")
    return answer.code is grpc.StatusCode.ABORTED and not answer.sealed and names_the_key and has_reason


def refuse(_session):
    raise Rejected("no")


@pytest.mark.parametrize("state", ["done", "undone", "rejected", "replayed"])
async def test_every_call_refuses_the_row_of_another_request(participant, state):
    if state == "rejected":
        participant.handlers.do = refuse

    await participant.do(earlier(headers=REPLAY if state == "replayed" else ()), name="ten")
    if state == "undone":
        await participant.undo(earlier())
    before = participant.database.effects(), participant.database.rows()
    answers = [
        await participant.do(run_of("sixty"), name="sixty"),
        await participant.do(run_of("sixty", headers=REPLAY), name="sixty"),
        await participant.find(run_of("sixty")),
        await participant.find(run_of("sixty", kind="retriable", headers=FORWARD)),
        await participant.undo(run_of("sixty")),
        await participant.undo(run_of("sixty", target="other")),
        await participant.undo(run_of("sixty", headers=(("amends-if-unrecorded", "undo"),))),
    ]

    assert [answer for answer in answers if not is_reused(answer)] == []
    assert (participant.database.effects(), participant.database.rows()) == before


async def test_true_repeat_is_found_and_undone(participant):
    done = await participant.do(earlier(), name="ten")
    again = await participant.do(run_of("ten"), name="ten")
    found = await participant.find(run_of("ten", headers=FORWARD))
    assert again.effect_id == found.effect_id == done.effect_id
    assert (await participant.undo(run_of("ten"))).code is OK
    assert participant.database.effects() == ["s-1", f"undone {done.effect_id}"]


@pytest.mark.parametrize("target", ["same", "other"])
@pytest.mark.parametrize("is_late_duplicate", [True, False])
async def test_undone_action_is_rejected_but_its_rollback_keeps_its_answers(participant, target, is_late_duplicate):
    first = earlier(target=target)
    done = await participant.do(first, name="ten")
    await participant.undo(first)
    step = first if is_late_duplicate else run_of("ten")
    again = await participant.do(step, name="ten")
    forward = await participant.find(replace(step, headers=(*step.headers, *FORWARD)))

    assert again.code == grpc.StatusCode.FAILED_PRECONDITION
    assert again.sealed
    assert forward.code == grpc.StatusCode.NOT_FOUND
    assert forward.sealed
    assert ACTION_KEY in again.text
    assert (await participant.find(step)).effect_id == done.effect_id
    assert (await participant.do(replace(step, headers=REPLAY), name="ten")).effect_id == done.effect_id
    assert (await participant.undo(step)).code is OK
    assert len(participant.database.effects()) == 2


async def test_unfinished_compensation_proves_neither_outcome(participant):
    await participant.do(earlier(), name="ten")
    await participant.undo(earlier())
    change_rows(participant, "UPDATE amends_barrier SET state = 'started' WHERE direction = 'compensation'")
    assert is_reused(await participant.do(run_of("ten"), name="ten"), "s-1/do/compensation")
    assert is_reused(await participant.find(run_of("ten", headers=FORWARD)), "s-1/do/compensation")


async def test_old_compensation_does_not_stand_for_the_undo_of_new_work(participant):
    await participant.undo(earlier(target="other"))
    step = run_of("ten")
    assert (await participant.do(step, name="ten")).code is OK
    assert is_reused(await participant.do(step, name="ten"), "s-1/do/compensation")
    assert is_reused(await participant.undo(step), "s-1/do/compensation")


async def test_request_that_was_serialized_again_matches(participant):
    """Go's row has the hash of the request without its repeated field."""
    sent = pb.DoRequest(name="one").SerializeToString() + pb.DoRequest(name="ten").SerializeToString()
    done = await participant.do(earlier(), name="ten")
    hashes = hashes_header([METHOD], encodings_of(sent, pb.DoRequest))
    step = Step(saga_id="s-1", headers=(("amends-action-hashes", hashes),))
    response, _ = await participant.send(f"/{METHOD}", sent, step.metadata("action"), 10)
    assert response == (await participant.find(step)).response == done.response


async def test_unknown_hash_of_the_same_run_is_no_proof(participant):
    """Go serializes a oneof in an order of its own."""
    step = run_of("ten")
    done = await participant.do(step, name="ten")
    change_rows(participant, "UPDATE amends_barrier SET request_hash = :other", other=request_hash(METHOD, b"other"))
    retried = await participant.do(step, name="ten")
    assert retried.code == grpc.StatusCode.ABORTED
    assert not is_reused(retried)
    assert (await participant.find(step)).effect_id == done.effect_id
    assert (await participant.undo(step)).code is OK
    assert participant.database.effects() == ["s-1", f"undone {done.effect_id}"]


async def test_call_without_a_proof(participant):
    done = await participant.do(earlier(), name="ten")
    assert (await participant.find(Step(saga_id="s-1"))).effect_id == done.effect_id
    assert (await participant.undo(Step(saga_id="s-1"))).code is OK

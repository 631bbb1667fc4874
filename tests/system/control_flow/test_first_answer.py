"""Waits for the first of several answers, and waits that continue on their timeout (S11, S12)."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import grpc
import pytest
from google.protobuf.struct_pb2 import Value
from pydantic import BaseModel

from amends import (
    DefinitionError,
    InvalidDefinitionError,
    InvalidRequestError,
    NoStepResponseError,
    Saga,
    SignalConflictError,
    SignalNotExpectedError,
    is_set,
    not_,
    not_none,
)
from amends.v1 import saga_pb2
from amends.v1.operator_service_pb2 import TerminateSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.system.control_flow.workshop import Decision, Job, Order, log, states, with_workshop, work

MINUTE = timedelta(minutes=1)


@dataclass
class Reply:
    by: str = "somebody"
    bool_value: bool | None = None
    number_value: float | None = None
    string_value: str | None = None
    names: list[str] | None = None


class ReplyModel(BaseModel):
    bool_value: bool | None = None
    number_value: float | None = None
    string_value: str | None = None


@dataclass
class Answer:
    text: str | None = "not asked"


FALSY = {"bool_value": False, "number_value": 0.0, "string_value": ""}


def branching(kind):
    saga = Saga("s", input=Order, output=Answer)
    reply = saga.wait_for_first("reply", kind, timeout=MINUTE, on_timeout="continue")
    for name in FALSY:
        saga.step(name, work(Job(name)), when=is_set(getattr(reply.response, name)))
    saga.step("silence", work(Job("silence")), when=reply.timed_out)
    saga.output(Answer)(text=reply.response.string_value)
    return saga


@pytest.mark.parametrize("kind", [Reply, ReplyModel, Value])
@with_workshop
async def test_one_answer_selects_its_branch_even_if_it_is_false(rehearsal, kind):
    saga = branching(kind)
    for name, value in FALSY.items():
        handle = await rehearsal.client.start(saga, Order())
        with pytest.raises(InvalidRequestError, match=r"set exactly one of .*; got none"):
            await handle.signal("reply", kind())
        if kind is not Value:  # a oneof cannot hold two
            with pytest.raises(InvalidRequestError, match=r"got .*_value and "):
                await handle.signal("reply", kind(**FALSY))
        await handle.signal("reply", kind(**{name: value}))
        with pytest.raises(SignalConflictError):
            await handle.signal("reply", kind(string_value="too late"))
        assert await handle.result() == Answer("" if name == "string_value" else None)

    assert log.done == list(FALSY)


@with_workshop
async def test_empty_list_is_an_answer(rehearsal):
    handle = await rehearsal.client.start(branching(Reply), Order())
    await handle.signal("reply", Reply(names=[]))
    await handle.result()
    assert states(await handle.get())["reply"] == "SUCCEEDED"
    assert log.done == []


@pytest.mark.parametrize("kind", [Reply, Value])
@with_workshop
async def test_timeout_continues_without_an_answer_or_a_failure(rehearsal, kind):
    handle = await rehearsal.client.start(branching(kind), Order())
    with pytest.raises(NoStepResponseError, match="timed_out"):
        await handle.step_response("reply")
    end = await handle.wait()
    assert end.output == Answer(None)
    assert end.failed_steps == ()
    assert log.done == ["silence"]
    assert states(await handle.get())["reply"] == "TIMED_OUT"


@with_workshop
async def test_wait_past_the_pivot_continues_and_refuses_a_late_signal(rehearsal):
    saga = Saga("s", input=Order, timeout=MINUTE + timedelta(seconds=1))
    saga.pivot("ship", work(Job("slow")))
    review = saga.wait_for("review", Decision, timeout=MINUTE, on_timeout="continue")
    saga.retriable("remind", work(Job("remind")), when=not_(is_set(review.response)))
    saga.sleep("linger", timedelta(milliseconds=500))

    handle = await rehearsal.client.start(saga, Order())
    await asyncio.sleep(62.5)  # The timeout has passed, and the sweeper has not loaded the saga yet.
    assert states(await handle.get())["review"] == "WAITING"

    with pytest.raises(SignalNotExpectedError, match="timed out"):
        await handle.signal(review, Decision(approved=True))

    await handle.result()
    assert list((await handle.get()).dead_letters) == []
    assert log.done == ["slow", "remind"]


@with_workshop
async def test_skipped_wait_has_not_timed_out(rehearsal):
    saga = Saga("s", input=Order)
    review = saga.wait_for("review", Decision, timeout=MINUTE, on_timeout="continue", when=saga.input.rush)
    saga.step("late", work(Job("late")), when=review.timed_out)
    saga.step("other", work(Job("other")), when=not_(review.timed_out, missing_ok=True))
    await rehearsal.run(saga, Order())
    assert log.done == ["other"]


@with_workshop
async def test_operator_must_give_one_answer_and_a_sleep_takes_none(rehearsal):
    saga = Saga("s", input=Order)
    saga.pivot("ship", work(Job()))
    saga.wait_for_first("reply", Value)
    saga.sleep("nap", MINUTE)

    handle = await rehearsal.client.start(saga, Order(), saga_id="s")
    await asyncio.sleep(1)
    await OperatorServiceStub(rehearsal.channel).TerminateSaga(TerminateSagaRequest(saga_id="s", reason="stop"))
    reply, nap = (each.dead_letter_id for each in (await handle.get()).dead_letters)
    for letter, error in ((reply, "set exactly one"), (nap, "is a sleep")):
        with pytest.raises(grpc.aio.AioRpcError, match=error):
            await rehearsal.resolve(letter, saga_pb2.RESOLUTION_HAPPENED, response=Value())

    await rehearsal.resolve(reply, saga_pb2.RESOLUTION_HAPPENED, response=Value(bool_value=False))
    await rehearsal.retry(nap)
    await handle.result()


@with_workshop
async def test_not_none_passes_an_answer_on_but_does_not_replace_its_guard(rehearsal):
    def reading(guard):
        saga = Saga("s", input=Order)
        answer = saga.wait_for_first("reply", Reply).response.string_value
        saga.step("read", work(Job(not_none(answer))), when=guard(answer))
        return saga

    handle = await rehearsal.client.start(reading(is_set), Order())
    await handle.signal("reply", Reply(string_value="yes"))
    assert await handle.step_response("read") == Job("YES")
    with pytest.raises(InvalidDefinitionError, match="may get another answer"):
        await rehearsal.client.start(reading(lambda _: None), Order())
    with pytest.raises(DefinitionError, match="needs a reference"):
        not_none(None)

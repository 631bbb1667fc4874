"""Resumed runs, repeated names, overlapping tasks and cancellation, against the real engine on virtual time."""

import asyncio
from contextlib import suppress

import pytest

import amends
from amends import Committed, Compensated, SagaCompensated, StepRejected
from amends.v1 import saga_service_pb2 as pb
from tests.support.client.orders import Item, drop, take
from tests.support.client.rehearsed import delayed, rehearsed


async def first_run(client, *names):
    async with client.open("s") as saga:
        for name in names:
            await saga.call(name, take, Item(name))
        saga.detach()


@rehearsed
async def test_rerun_rolls_back_and_names_steps_that_it_never_requested(client, store):
    await first_run(client, "tea", "cup")
    with pytest.raises(SagaCompensated, match="these steps: tea, cup"):
        async with client.open("s", resume="rerun") as saga:
            await saga.call("pot", take, Item("pot"))
    assert (type(saga.outcome), store.names("s")) == (Compensated, [])


@rehearsed
async def test_rerun_does_not_reach_its_pivot_with_an_unclaimed_effect(client, store):
    async with client.open("s") as saga:
        async with saga.effect("wrap", undo=drop) as effect:
            effect.done(store.apply(effect.key, "wrap"))
        saga.detach()
    async with client.open("s", resume="rerun") as saga:
        with pytest.raises(SagaCompensated, match="these steps: wrap"):
            await saga.commit(pivot=saga.defer("ship", take, Item("ship")))
    assert store.log == ["wrap", "undo wrap"]


@rehearsed
async def test_refused_request_claims_nothing(client, store):
    await first_run(client, "drink")
    async with client.open("s", resume="rerun") as saga:
        with pytest.raises(amends.StepNameInUseError):
            await saga.call("drink", take, Item("coffee"))
        with pytest.raises(SagaCompensated, match="these steps: drink"):
            await saga.commit()


@rehearsed
async def test_rerun_commits_once_each_step_with_an_effect_is_claimed(client, store):
    async with client.open("s") as saga:
        await saga.on_compensated("sorry", take, Item("sorry"))
        await saga.call("quote", take, Item("quote"), read_only=True)
        with pytest.raises(StepRejected):
            await saga.call("rare", take, Item("sold-out"))
        for name in ("tea", "cup"):
            await saga.call(name, take, Item(name))
        saga.detach()
    async with client.open("s", resume="rerun") as saga:
        await saga.call("tea", take, Item("tea"))
        saga.keep("cup", "unknown")
        with pytest.raises(amends.DefinitionError, match="got a list"):
            saga.keep(["cup"])
    assert (saga.outcome, store.log) == (Committed("s", None), ["quote", "tea", "cup"])
    with pytest.raises(amends.InvalidRequestError, match="rerun"):
        client.open("s", resume="re-run")


def test_plain_resume_commits_and_warns(caplog):
    @rehearsed
    async def scenario(client, store):
        await first_run(client, "tea", "cup", "lid")
        for resume in (True, "rerun"):  # the rerun finds the saga committed
            caplog.clear()
            async with client.open("s", resume=resume) as saga:
                await saga.call("pot", take, Item("pot"))
                saga.keep("lid")
            (record,) = [each for each in caplog.records if each.name == "amends.client"]
            assert "never requested or awaited: tea, cup;" in record.getMessage()
        assert store.names("s") == ["cup", "lid", "pot", "tea"]

    scenario()


@rehearsed
async def test_rerun_does_not_commit_a_cancelled_call_beside_its_fallback(client, store):
    store.on_take = lambda _: asyncio.sleep(3)
    async with client.open("s", resume="rerun") as saga:
        with suppress(TimeoutError):
            await asyncio.wait_for(saga.call("slow", take, Item("slow")), 1)
        await saga.call("fallback", take, Item("fallback"))
        with pytest.raises(SagaCompensated, match="these steps: slow"):
            await saga.commit()
    assert store.names("s") == []


@rehearsed
async def test_commit_cannot_overtake_a_call_of_another_task(client, store):
    with delayed(pb.ExecuteStepRequest, before_s=1), pytest.raises(amends.StepsOpenError, match="outcome: tea"):
        async with client.open("s") as saga:
            forgotten = asyncio.create_task(saga.call("tea", take, Item("tea")))
    await asyncio.wait([forgotten])
    assert (type(saga.outcome), type(forgotten.exception())) == (Compensated, amends.SagaNotRunningError)


@rehearsed
async def test_exit_repeats_an_interrupted_commit_with_its_steps(client, store):
    with delayed(pb.CommitSagaRequest, before_s=2):
        async with client.open("s") as saga:
            with suppress(TimeoutError):
                await asyncio.wait_for(saga.commit(pivot=saga.defer("ship", take, Item("ship"))), 1)
    assert (saga.outcome, store.log) == (Committed("s", None), ["ship"])


@rehearsed
async def test_exit_repeats_an_interrupted_abort(client, store):
    with delayed(pb.AbortSagaRequest, before_s=2):
        async with client.open("s") as saga:
            await saga.call("tea", take, Item("tea"))
            with suppress(TimeoutError):
                await asyncio.wait_for(saga.abort("changed my mind"), 1)
    assert (saga.outcome.failure.message, store.log) == ("changed my mind", ["tea", "undo tea"])

"""The barrier and the coordinator agree on what a rejection is (S4)."""

import asyncio
from contextlib import asynccontextmanager

import grpc
import pytest

from amends import Codes, Committed, Compensated, Rejected, Saga, errors, is_set, not_
from amends.testing import FaultMatrix, StandsStillError, Trait
from amends.v1 import saga_pb2
from tests.sdk.barrier.sagas.bank import (
    ONCE,
    SECOND,
    SERVICES,
    Debit,
    Debits,
    Network,
    debit,
    debit_with_lookup,
    declined,
    entries,
    play,
    rehearse,
    undeclared_debit,
)

AMOUNTS = pytest.mark.parametrize(("amount", "booked"), [(500, []), (5, [5, -5])], ids=["declined", "accepted"])
GUARDS = pytest.mark.parametrize("guard", ["transaction", "effect"])


def payment(step=debit, **options):
    saga = Saga("pay", input=Debit)
    saga.step("debit", step(saga.input), rejected_if=declined, **options)
    return saga


@pytest.mark.sampled(5)
@pytest.mark.slow
@AMOUNTS
@GUARDS
@pytest.mark.parametrize(
    "case",
    [
        (debit, {"retry": ONCE}, ["action"]),
        (debit, {"retry": ONCE}, ["action", "lookup"]),
        (debit, {"at_most_once": True}, ["action"]),
        (debit, {"retry": ONCE, "idempotency_window": 3600 * SECOND}, ["action"]),
        (debit_with_lookup, {"retry": ONCE}, ["action", "lookup"]),
        (undeclared_debit, {"retry": ONCE}, ["action"]),
    ],
    ids=["replayed", "replay lost", "at most once", "window", "lookup lost", "undeclared"],
)
def test_only_a_debit_that_happened_is_refunded(bank, guard, case, amount, booked):
    bank.guard = guard
    step, options, lost = case
    end = play(payment(step, **options), Debit(amount), Network(replies=lost))
    assert isinstance(end, Compensated)
    assert entries() == booked
    assert bank.blocks == 1
    assert end.unproven == (step is undeclared_debit)


@AMOUNTS
def test_empty_error_is_no_rejection_for_the_barrier_either(amount, booked):
    saga = Saga("pay", input=Debit)
    saga.step("debit", debit(saga.input), rejected_if=lambda receipt: is_set(receipt.error), retry=ONCE)
    assert isinstance(play(saga, Debit(amount), Network(replies=["action", "lookup"])), Compensated)
    assert entries() == booked


@AMOUNTS
def test_abort_after_a_lost_reply(amount, booked):
    saga = payment()
    retried = asyncio.Event()

    async def body(rehearsal):
        handle = await rehearsal.client.start(saga, Debit(amount))
        await retried.wait()
        await handle.abort()
        return await rehearsal.settled(handle.saga_id)

    ended = rehearse(body, Network(replies=["action"], before={"action 2": retried.set}))
    assert ended.state == saga_pb2.Saga.STATE_COMPENSATED
    assert ended.failure.reason == "ABORTED"
    assert entries() == booked
    action, replay, *_ = ended.intents
    assert action.state == (saga_pb2.Intent.STATE_SUCCEEDED if booked else saga_pb2.Intent.STATE_REJECTED)
    assert replay.method == action.method
    assert replay.request == action.request


def test_undeclared_barrier_skips_the_refund_after_a_repeated_decline():
    end = play(payment(undeclared_debit), Debit(500), Network(replies=["action 1"]))
    assert type(end) is Compensated
    assert entries() == []


@GUARDS
def test_replay_never_runs_an_action_and_blocks_a_late_one(bank, guard):
    bank.guard = guard
    network = Network(requests=["action"])

    async def body(rehearsal):
        end = await rehearsal.run(payment(retry=ONCE), Debit(5))
        return end, await network.lost[0]()

    end, late = rehearse(body, network)
    assert type(end) is Compensated
    assert not end.unproven
    assert late.reason == "HANGING_ACTION"
    assert bank.blocks == 0


def test_interrupted_effect_is_undone_by_key_and_not_resumed(bank):
    bank.guard = "effect"
    bank.errors = [RuntimeError()]
    assert isinstance(play(payment(retry=ONCE), Debit(5)), Compensated)
    assert entries() == [5, -5]


@pytest.mark.parametrize("retry", [ONCE, None])
def test_decline_before_the_block_does_not_hide_an_earlier_debit(bank, retry):
    bank.checks_first = True
    assert isinstance(play(payment(retry=retry), Debit(80), Network(replies=["action 1"])), Compensated)
    assert entries() == [80, -80]


def test_fan_out_refunds_only_accepted_items():
    saga = Saga("pay", input=Debits)
    saga.for_each("debit", saga.input.debits, debit, rejected_if=declined, retry=ONCE)
    end = play(saga, Debits([Debit(5), Debit(500), Debit(7)]), Network(replies=["action"]))
    assert type(end) is Compensated
    assert not end.unproven
    assert sorted(entries()) == [-7, -5, 5, 7]


@AMOUNTS
def test_client_driven_step(amount, booked):
    async def body(rehearsal):
        with pytest.raises(errors.AmendsError):
            async with rehearsal.client.open("s") as saga:
                await saga.call("debit", debit(Debit(amount)), rejected_if=declined, retry=ONCE)
        return await rehearsal.settled("s")

    assert rehearse(body, Network(replies=["action"])).state == saga_pb2.Saga.STATE_COMPENSATED
    assert entries() == booked


@GUARDS
def test_declined_retriable_step_succeeds_on_an_operators_retry(bank, guard):
    bank.guard = guard
    network = Network()
    saga = Saga("pay", input=Debit)
    saga.retriable("debit", debit(saga.input), rejected_if=declined)

    async def body(rehearsal):
        with pytest.raises(StandsStillError):
            await rehearsal.run(saga, Debit(500), saga_id="s")
        bank.limit = 1000
        network.replies = [f"action {bank.blocks + 1}"]
        await rehearsal.retry((await rehearsal.client.get("s")).dead_letters[0].dead_letter_id)
        return await rehearsal.settled("s")

    assert rehearse(body, network).state == saga_pb2.Saga.STATE_COMMITTED
    assert entries() == [500]


@GUARDS
def test_unfinished_poll_is_not_replayed(bank, guard):
    bank.guard = guard
    saga = Saga("pay", input=Debit)
    saga.poll("ready", debit(saga.input), until=lambda receipt: not_(receipt.declined), interval=SECOND)
    end = play(saga, Debit(500), Network(before={"action 3": lambda: setattr(bank, "limit", 1000)}))
    assert type(end) is Committed
    assert bank.blocks == 3


NOT_FOUND = grpc.StatusCode.NOT_FOUND


def test_code_that_is_no_rejection_is_retried(bank):
    bank.errors = [Rejected("not there yet", code=NOT_FOUND)]
    assert isinstance(play(payment(codes=Codes(removed_rejected=[NOT_FOUND])), Debit(5)), Committed)
    assert entries() == [5]


def test_effect_that_fails_with_a_code_that_is_no_rejection_is_undone(bank):
    bank.guard = "effect"
    bank.errors = [Rejected("the receipt is missing", code=NOT_FOUND)]
    assert isinstance(play(payment(codes=Codes(removed_rejected=[NOT_FOUND]), retry=ONCE), Debit(5)), Compensated)
    assert entries() == [5, -5]


def test_already_done_code_is_settled_by_the_lookup(bank):
    code = grpc.StatusCode.ALREADY_EXISTS
    bank.errors = [Rejected("taken", code=code)]
    end = play(payment(debit_with_lookup, codes=Codes(already_done=[code])), Debit(5))
    assert type(end) is Compensated
    assert not end.unproven
    assert entries() == []


class World:
    def participants(self):
        return {"bank": SERVICES}

    async def check(self, end):
        assert sum(entries()) == (5 if isinstance(end, Committed) else 0)


@asynccontextmanager
async def world():
    yield World()


@pytest.mark.fault_matrix(FaultMatrix(payment(), input=Debit(5), world=world, forbid=[Trait.UNPROVEN]))
@pytest.mark.slow
def test_fault_matrix_reaches_the_conditional_compensation(fault_case):
    fault_case.run()

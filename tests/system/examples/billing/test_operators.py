"""An operator terminates, resolves and reruns the billing example's sagas, and follows its README to repair them."""

import pytest

from amends.v1.operator_service_pb2 import RerunSagaRequest, TerminateSagaRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_pb2 import RESOLUTION_DID_NOT_HAPPEN, RESOLUTION_HAPPENED
from billing import accounts
from billing.fake_provider import DECLINED_CARD
from tests.system.examples.billing.harness import with_billing

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def terminate(billing, saga_id):
    request = TerminateSagaRequest(saga_id=saga_id, reason="it is stuck")
    await OperatorServiceStub(billing.rehearsal.channel).TerminateSaga(request)


async def retry_dead_letters(billing):
    for letter in await billing.dead_letters():
        if letter.step:  # The dead letter of a saga's timeout has no call to retry.
            await billing.rehearsal.retry(letter.dead_letter_id)


@with_billing
async def test_a_terminated_renewal_uses_the_new_card_after_a_retry(billing):
    await billing.subscribe(card=DECLINED_CARD)
    await billing.reach(days=1)
    await terminate(billing, "renewal-club-0")
    await billing.update_card("valid")
    await billing.reach(days=20)
    await retry_dead_letters(billing)
    await billing.reach(days=21)
    assert await billing.state() == ("active", 1)


@pytest.mark.parametrize("state", ["active", "cancelled"])
@with_billing
async def test_a_renewal_that_an_operator_has_ended_can_be_replaced_without_a_second_charge(billing, state):
    billing.failure = "a proxy answers 503"
    await billing.subscribe(plan="yearly")
    await billing.reach(hours=1)
    await terminate(billing, "renewal-club-0")
    letters = {letter.step: letter.dead_letter_id for letter in await billing.dead_letters()}
    await billing.rehearsal.resolve(letters["charge"], RESOLUTION_DID_NOT_HAPPEN)
    await billing.rehearsal.resolve(letters["amends_run"], RESOLUTION_HAPPENED)
    billing.failure = None
    await billing.reach(hours=3)
    assert await billing.running() == []
    assert await billing.overdue() == ["club"]

    await accounts.change("club", plan="monthly", state=state, renewal_id=None)
    await billing.start_renewal(0)
    await billing.reach(hours=4)
    assert billing.paid_cents() == [9_000]
    assert await billing.state() == (state, 12)


@with_billing
async def test_a_payout_that_is_terminated_after_its_transfer_is_sent_once(billing):
    await billing.subscribe()
    await billing.reach(hours=1)
    billing.failure = "a proxy answers 503"
    await billing.start_payout("first")
    await billing.reach(hours=2)
    await terminate(billing, "first")
    billing.failure = None
    await billing.reach(days=3)
    await retry_dead_letters(billing)
    await billing.reach(days=4)
    await billing.start_payout("second")
    await billing.reach(days=5)

    assert [transfer.payout_id for transfer in billing.provider.transfers] == ["first"]
    assert await billing.running() == ["renewal-club-1"]


@with_billing
async def test_the_rerun_of_an_aborted_payout_sends_its_payments_once(billing):
    await billing.subscribe()
    await billing.reach(hours=1)
    billing.failure = "unreachable"
    await billing.start_payout("first")
    await billing.reach(hours=2)
    await billing.rehearsal.client.abort("first", "it is stuck")
    await billing.rehearsal.settled("first")

    billing.failure = None
    request = RerunSagaRequest(saga_id="first", reason="the provider is back")
    await OperatorServiceStub(billing.rehearsal.channel).RerunSaga(request)
    await billing.start_payout("second")
    await billing.reach(hours=3)
    assert [transfer.cents for transfer in billing.provider.transfers] == [900]

"""Outages of the billing example and of its provider, one situation at a time."""

from asyncio import shield
from functools import partialmethod

import pytest
from sqlalchemy import text

from amends import AbortPendingError, Retry, RunningSaga
from amends.v1.saga_pb2 import RESOLUTION_DID_NOT_HAPPEN
from billing.database import sessions
from billing.fake_provider import DECLINED_CARD
from tests.system.examples.billing.harness import FAILURES, with_billing

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def fail_at(billing, step, failure):
    async def begin():
        billing.failure = failure

    billing.before[step] = begin


async def recover(billing, **since_start):
    """End the provider's outage at this time, and wait for the next retry."""
    await billing.reach(**since_start)
    billing.failure = None
    await billing.reach(**since_start, minutes=90)


@with_billing
async def test_the_last_retry_uses_a_card_that_was_replaced_while_the_application_was_down(billing):
    await billing.subscribe(card=DECLINED_CARD)
    await billing.reach(days=7.5)
    billing.crash(days=2)
    event = billing.replace_card("valid")
    await billing.reach(days=10)
    assert await billing.send_webhook(event) == 204
    assert billing.attempt_days() == [0, 3, 6, 9.5]
    assert await billing.state() == ("active", 1)


@with_billing
async def test_a_card_whose_webhook_is_lost_stops_a_suspension_that_is_already_recorded(billing):
    billing.before["suspend"] = lambda: shield(billing.crash(days=40))
    await billing.subscribe(card=DECLINED_CARD)
    await billing.reach(days=20)
    billing.replace_card("valid")
    await billing.reach(days=56)
    assert await billing.state() == ("active", 2)


@pytest.mark.parametrize("last_day", [11.9, 14])
@with_billing
async def test_a_customer_has_three_days_to_replace_their_card_after_a_provider_outage(billing, last_day):
    await billing.subscribe(card=DECLINED_CARD)
    await billing.reach(days=9, minutes=1)
    billing.failure = "unreachable"
    await recover(billing, days=last_day)
    await billing.reach(days=last_day + 2.9)
    await billing.update_card("valid")
    await billing.reach(days=last_day + 3)
    assert await billing.state() == ("active", 1)


@with_billing
async def test_retries_stay_three_days_apart_after_nine_days_down(billing):
    await billing.subscribe(card=DECLINED_CARD)
    await billing.reach(days=1)
    billing.crash(days=9)
    await billing.reach(days=20)
    assert billing.attempt_days() == [0, 10, 13, 16]


@pytest.mark.parametrize("failure", ["unreachable", 503, "requests lost"])
@with_billing
async def test_a_plan_change_during_a_provider_outage_sets_the_price(billing, failure):
    fail_at(billing, "charge", failure)
    await billing.subscribe(plan="yearly")
    await billing.reach(hours=1)
    assert await billing.change_plan("monthly") == 204
    await recover(billing, hours=5)
    assert billing.paid_cents() == [900]


@pytest.mark.parametrize("failure", [503, "requests lost"])
@with_billing
async def test_a_cancellation_during_a_provider_outage_is_acknowledged_and_stops_the_charge(billing, failure):
    fail_at(billing, "charge", failure)
    await billing.subscribe()
    await billing.reach(hours=1)
    assert await billing.cancel() == 204
    await recover(billing, hours=5)
    assert billing.provider.attempts == []
    assert await billing.running() == []


@pytest.mark.parametrize("failure", [503, 401])
@with_billing
async def test_a_provider_outage_of_two_days_shows_within_hours_and_needs_no_operator(billing, failure):
    fail_at(billing, "charge", failure)
    await billing.subscribe()
    await billing.reach(hours=3)
    assert await billing.overdue() == ["club"]
    await recover(billing, days=2)
    assert await billing.overdue() == []
    assert billing.paid_cents() == [900]


@pytest.mark.parametrize("failure", ["requests lost", "replies lost"], ids=["rightly", "wrongly"])
@with_billing
async def test_a_renewal_goes_on_after_an_operator_says_that_its_charge_did_not_happen(billing, failure, monkeypatch):
    monkeypatch.setattr(RunningSaga, "try_call", partialmethod(RunningSaga.try_call, retry=Retry(maximum_attempts=1)))
    billing.failure = failure
    await billing.subscribe()
    await billing.reach(seconds=10)
    (letter,) = await billing.dead_letters()

    billing.failure = None
    await billing.rehearsal.resolve(letter.dead_letter_id, RESOLUTION_DID_NOT_HAPPEN)
    await billing.reach(hours=7)
    assert billing.paid_cents() == [900]
    assert await billing.state() == ("active", 1)


@pytest.mark.parametrize(("plan", "day", "days"), [("yearly", 365, [0, 405]), ("monthly", 28, [0, 68, 68])])
@with_billing
async def test_forty_days_down_lose_no_renewal(billing, plan, day, days):
    await billing.subscribe(plan=plan)
    await billing.reach(days=day)
    billing.crash(days=40)
    await billing.reach(days=day + 41)
    assert billing.attempt_days() == days
    assert (await billing.rehearsal.client.get(f"renewal-club-{billing.provider.paid[1].month}")).dead_letters == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("failure", FAILURES)
@with_billing
async def test_forty_days_without_the_provider_lose_no_yearly_renewal(billing, failure):
    await billing.subscribe(plan="yearly")
    await billing.reach(days=1)
    fail_at(billing, "charge", failure)
    await billing.reach(days=406)
    for letter in await billing.dead_letters():
        assert failure == "requests lost"
        await billing.rehearsal.retry(letter.dead_letter_id)

    await recover(billing, days=406)
    assert billing.paid_cents() == [9_000, 9_000]
    assert await billing.state() == ("active", 24)


@pytest.mark.parametrize("failure", ["replies lost", "requests late", "a proxy answers 503"])
@with_billing
async def test_an_unanswered_charge_counts_although_the_plan_changes(billing, failure):
    billing.failure = failure
    await billing.subscribe(plan="yearly")
    await billing.reach(seconds=1)
    assert await billing.change_plan("monthly") == 204
    await recover(billing, seconds=10)
    assert billing.paid_cents() == [9_000]
    assert await billing.state() == ("active", 12)


@with_billing
async def test_neither_a_charge_nor_a_payout_is_repeated_after_the_provider_has_forgotten_its_key(billing):
    await billing.subscribe("earlier")
    await billing.reach(hours=1)
    billing.failure = "replies lost"
    await billing.subscribe()
    await billing.start_payout("payout")
    await billing.reach(hours=1, milliseconds=10)
    assert len(billing.provider.transfers) == 1

    billing.crash(days=9)
    await recover(billing, days=10)
    assert billing.paid_cents() == [900, 900]
    assert len(billing.provider.transfers) == 1
    assert sorted(await billing.running()) == ["renewal-club-1", "renewal-earlier-1"]


@with_billing
async def test_an_abort_does_not_repeat_a_payout_that_was_executed_behind_a_503(billing):
    await billing.subscribe()
    await billing.reach(hours=1)
    billing.failure = "a proxy answers 503"
    await billing.start_payout("first")
    await billing.reach(hours=2)
    with pytest.raises(AbortPendingError):
        await billing.rehearsal.client.abort("first", "it is stuck")

    await recover(billing, hours=3)
    await billing.start_payout("second")
    await billing.reach(hours=5)
    assert [transfer.payout_id for transfer in billing.provider.transfers] == ["first"]


@pytest.mark.parametrize("step", ["claim_period", "extend"])
@with_billing
async def test_a_renewal_outlasts_a_broken_migration_without_an_operator(billing, step):
    async def rename(old, new):
        async with sessions.begin() as session:
            await session.execute(text(f"ALTER TABLE {old} RENAME TO {new}"))

    billing.before[step] = lambda: rename("subscription", "misnamed")
    await billing.subscribe()
    await billing.reach(hours=5)
    await rename("misnamed", "subscription")
    await billing.reach(hours=7)
    assert await billing.state() == ("active", 1)

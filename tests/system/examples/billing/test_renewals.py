"""Drives the billing example through its HTTP API on virtual time, from 31 January of a leap year."""

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock, Mock, patch

import httpx
import pytest

from amends import Compensated
from amends.outbox import Relay, RelayOptions
from amends.testing import Rehearsal, run
from billing import app, sagas
from billing.database import sessions
from billing.fake_provider import DECLINED_CARD, FakeProvider
from billing.testing import api_client, isolated

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

START = datetime(2104, 1, 31, 12, tzinfo=UTC)
RARE_POLLS = RelayOptions(poll_interval=timedelta(days=30), lease=timedelta(days=900))
"""A commit wakes the relay anyway, and each poll costs real time."""


class Billing:
    def __init__(self, rehearsal):
        self.rehearsal = rehearsal
        self.http = api_client(rehearsal.client)
        self.provider = FakeProvider(self.time)
        self.delay_s = 0
        self.error_status = None

    def time(self):
        return self.rehearsal.now.timestamp()

    async def answer(self, request):
        if self.error_status:
            return httpx.Response(self.error_status, headers={"Retry-After": "3600"})
        await asyncio.sleep(self.delay_s)
        return self.provider.answer(request)

    def relay(self):
        return Relay(sessions, client=self.rehearsal.client, options=RARE_POLLS)

    async def reach(self, **since_start):
        await asyncio.sleep((START + timedelta(**since_start) - self.rehearsal.now).total_seconds())

    async def subscribe(self, name="club", *, plan="monthly", card="valid"):
        return (await self.http.put(f"/subscriptions/{name}", json={"plan": plan, "card": card})).status_code

    async def cancel(self):
        return (await self.http.delete("/subscriptions/club")).status_code

    async def resume(self, **params):
        return (await self.http.post("/subscriptions/club/resume", params=params)).status_code

    async def change_plan(self, plan, name="club"):
        (await self.http.put(f"/subscriptions/{name}/plan", json={"plan": plan})).raise_for_status()

    async def update_card(self, card, version):
        event = {"subscription_id": "club", "card": card, "version": version}
        (await self.http.post("/webhooks/cards", json=event)).raise_for_status()

    async def state(self):
        shown = (await self.http.get("/subscriptions/club")).json()
        return shown["state"], shown["paid_months"]

    def dates(self, name):
        times = [charge.arrival_s for charge in self.provider.paid if charge.subscription_id == name]
        return [f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d}" for time_s in times]

    def attempt_days(self):
        return [round((attempt.arrival_s - START.timestamp()) / 86_400, 2) for attempt in self.provider.attempts]


@asynccontextmanager
async def without_relay():
    async def answer(request):
        return await billing.answer(request)

    async with (
        isolated(httpx.MockTransport(answer)),
        Rehearsal({"billing": app.SERVICES}, start_time=START) as rehearsal,
    ):
        billing = Billing(rehearsal)
        with patch.object(app, "time", billing.time):
            yield billing


def rehearsed(body):
    async def main():
        async with without_relay() as billing, billing.relay():
            await body(billing)

    def test():
        run(main, longest=timedelta(days=500))

    return test


@rehearsed
async def test_thirteen_months_follow_the_calendar(billing):
    await billing.subscribe("monthly")
    await billing.subscribe("yearly", plan="yearly")
    await billing.subscribe("upgraded")
    await billing.subscribe("downgraded", plan="yearly")
    await billing.reach(days=10)
    await billing.change_plan("yearly", "upgraded")
    await billing.change_plan("monthly", "downgraded")
    billing.rehearsal.kill()
    await billing.reach(days=395)

    last_days = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
    leap_year = [f"2104-{month:02}-{day}" for month, day in enumerate(last_days, start=1)]
    assert billing.dates("monthly") == [*leap_year, "2105-01-31", "2105-02-28"]
    assert billing.dates("yearly") == ["2104-01-31", "2105-01-31"]
    assert billing.dates("upgraded") == ["2104-01-31", "2104-02-29", "2105-02-28"]
    assert billing.dates("downgraded") == ["2104-01-31", "2105-01-31", "2105-02-28"]
    assert billing.provider.balance_cents == 17 * 900 + 5 * 9_000


@rehearsed
async def test_two_workers_pay_out_once_a_day(billing):
    for _ in range(2):
        billing.rehearsal.later(app.pay_out_daily(billing.rehearsal.client))
    for day in (0, 2):
        await billing.reach(days=day, hours=1)
        await billing.subscribe(f"club-{day}")
    await billing.reach(days=3)

    sent = [(transfer.payout_id, transfer.cents) for transfer in billing.provider.transfers]
    assert sent == [("payout-2104-02-01", 900), ("payout-2104-02-03", 900)]


@rehearsed
async def test_a_new_card_is_tried_at_once_and_moves_no_due_date(billing):
    await billing.subscribe(card=DECLINED_CARD)
    await billing.reach(days=4)
    await billing.update_card("valid", 2)
    await billing.update_card(DECLINED_CARD, 1)
    await billing.reach(days=30)
    assert billing.attempt_days() == [0, 3, 4, 29]
    assert await billing.state() == ("active", 2)


@rehearsed
async def test_early_repeated_and_declined_updates_leave_three_retries_in_nine_days(billing):
    await billing.subscribe()
    for day, version in [(5, 1), (6, 2), (30, 4), (31, 4), (34, 3)]:
        await billing.reach(days=day)
        await billing.update_card(DECLINED_CARD, version)
    await billing.reach(days=39)
    assert billing.attempt_days() == [0, 29, 30, 32, 35, 38]
    assert await billing.state() == ("suspended", 1)


@rehearsed
async def test_a_card_update_during_the_last_retry_prevents_the_suspension(billing):
    await billing.subscribe(card=DECLINED_CARD)
    await billing.reach(days=8)
    billing.delay_s = 4
    await billing.reach(days=9, seconds=2)
    await billing.update_card("valid", 1)
    await billing.reach(days=10)
    assert billing.attempt_days() == [0, 3, 6, 9, 9]
    assert await billing.state() == ("active", 1)


@rehearsed
async def test_endless_card_updates_end_in_a_suspension(billing):
    await billing.subscribe(card=DECLINED_CARD)
    for version in range(1, sagas.ATTEMPT_LIMIT + 2):
        await billing.reach(minutes=version)
        await billing.update_card(DECLINED_CARD, version)
    assert len(billing.provider.attempts) == sagas.ATTEMPT_LIMIT
    assert await billing.state() == ("suspended", 0)


@rehearsed
async def test_a_plan_change_during_a_charge_applies_to_the_next_period(billing):
    billing.delay_s = 4
    await billing.subscribe()
    await billing.reach(seconds=2)
    await billing.change_plan("yearly")
    await billing.reach(days=30)
    assert [(charge.month, charge.cents) for charge in billing.provider.paid] == [(0, 900), (1, 9_000)]
    assert await billing.state() == ("active", 13)


@pytest.mark.parametrize("card", ["valid", DECLINED_CARD])
@pytest.mark.parametrize("moment", ["charging", "killed", "waiting"])
def test_no_charge_begins_after_either_of_two_cancellations(card, moment):
    async def cancel(billing):
        while (status := await billing.cancel()) == 503:  # noqa: ASYNC110 - a customer can only repeat the request
            await asyncio.sleep(1)
        assert status == 204
        return len(billing.provider.attempts)

    async def body(billing):
        billing.delay_s = 4
        await billing.subscribe(card=card)
        await billing.reach(seconds=60 if moment == "waiting" else 2)
        cancellations = asyncio.gather(cancel(billing), cancel(billing))
        if moment == "killed":
            await asyncio.sleep(1)
            billing.rehearsal.kill()
        assert await cancellations == [1, 1]

        await billing.update_card("valid", 1)
        await billing.reach(minutes=5)
        assert [saga async for saga in billing.rehearsal.client.list(states=["running"])] == []
        assert len(billing.provider.attempts) == 1
        assert await billing.state() == ("cancelled", int(card == "valid"))

    rehearsed(body)()


def test_a_cancellation_stops_a_renewal_that_is_still_in_the_outbox():
    async def main():
        async with without_relay() as billing:
            await billing.subscribe()
            assert await billing.cancel() == 204
            async with billing.relay():
                await billing.reach(minutes=1)
            end = await billing.rehearsal.client.handle(sagas.renewal, "renewal-club-0").wait()
            assert (end.reason, billing.provider.attempts) == ("CANCELLED", [])

    run(main)


@rehearsed
async def test_no_charge_follows_a_cancellation_that_is_acknowledged_during_an_outage(billing):
    billing.error_status = 429
    await billing.subscribe()
    await billing.reach(minutes=1)
    status = await billing.cancel()
    billing.error_status = None
    await billing.reach(hours=3)
    assert (status, len(billing.provider.attempts)) == (204, 0)
    assert await billing.cancel() == 204


@rehearsed
async def test_a_charge_is_not_repeated_after_the_provider_has_forgotten_its_key(billing):
    billing.error_status = 504  # The charge may have happened.
    await billing.subscribe()
    await billing.reach(minutes=1)
    billing.error_status = 429
    await billing.reach(hours=30)
    billing.error_status = None
    await billing.reach(hours=33)

    (letter,) = (await billing.rehearsal.client.get("renewal-club-0")).dead_letters
    assert (letter.step, billing.provider.attempts) == ("charge_1", [])
    assert await billing.resume(not_charged=True) == 409
    assert await billing.cancel() == 503


@rehearsed
async def test_a_wrong_api_key_costs_the_customer_no_retry(billing):
    billing.error_status = 401
    await billing.subscribe(card=DECLINED_CARD)
    await billing.reach(hours=20)
    billing.error_status = None
    await billing.reach(days=11)
    assert [int(day) for day in billing.attempt_days()] == [0, 3, 6, 9]


@rehearsed
async def test_a_rolled_back_renewal_is_listed_and_resumes_once(billing):
    await billing.subscribe()
    await billing.reach(days=1)
    assert await billing.resume() == 409
    await billing.rehearsal.client.abort("renewal-club-1", "a mistake")
    await billing.reach(days=40)
    assert (await billing.http.get("/overdue")).json() == ["club"]

    assert 204 in await asyncio.gather(billing.resume(), billing.resume())
    await billing.reach(days=61)
    assert (await billing.http.get("/overdue")).json() == []
    assert billing.dates("club") == ["2104-01-31", "2104-03-11", "2104-03-31"]


@rehearsed
async def test_an_unproven_rollback_resumes_only_after_a_check(billing):
    await billing.subscribe()
    await billing.reach(days=1)
    await billing.rehearsal.client.abort("renewal-club-1", "a mistake")

    # A ledger that was restored from a backup reports this result.
    restored = Mock(wait=AsyncMock(return_value=Mock(Compensated, unproven=True)))
    with patch.object(billing.rehearsal.client, "handle", return_value=restored):
        assert await billing.resume() == 409
        assert await billing.resume(not_charged=True) == 204

    await billing.reach(days=30)
    assert billing.dates("club") == ["2104-01-31", "2104-02-29"]


@rehearsed
async def test_the_api_accepts_a_repeat_and_refuses_invalid_requests(billing):
    assert await billing.cancel() == 404
    assert await billing.subscribe(plan="weekly") == 422
    assert await billing.subscribe("a@b") == 422
    assert [await billing.subscribe(), await billing.subscribe()] == [204, 204]
    assert await billing.subscribe(plan="yearly") == 409

    billing.http.headers["Webhook-Secret"] = "wrong"
    with pytest.raises(httpx.HTTPStatusError, match="401"):
        await billing.update_card("valid", 1)

    await billing.reach(minutes=1)
    assert billing.attempt_days() == [0]

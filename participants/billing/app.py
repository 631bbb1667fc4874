"""The HTTP API, with the coordinator in the same process. It trusts the id in the path, so add your own login.

Each request writes to the database first, and tells the saga second. A saga that starts in between reads the new row.
After a crash in between, the caller has no answer and repeats the request.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from secrets import compare_digest
from time import time
from typing import Annotated

from fastapi import Body, Depends, FastAPI, Header, HTTPException, Path, Request
from fastapi.responses import JSONResponse
from sqlalchemy import ColumnElement, select, update
from sqlalchemy.exc import IntegrityError

import amends
from amends.outbox import Relay
from billing import accounts, dates, provider, sagas, settings
from billing.database import Plan, Subscription, connect, sessions
from billing.schedule import run_schedule

SERVICES = [accounts.service, provider.service, sagas.service]


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[dict[str, amends.SagaClient]]:
    relay = partial(Relay, sessions)
    async with (
        connect(settings.DATABASE_URL),
        amends.embedded(settings.LEDGER_URL, services=SERVICES, name="billing", relay=relay) as client,
        asyncio.TaskGroup() as tasks,
    ):
        schedule = tasks.create_task(pay_out_daily(client), name="payout schedule")
        yield {"client": client}
        schedule.cancel()


async def pay_out_daily(client: amends.SagaClient) -> None:
    async def start(tick: datetime) -> None:
        payout_id = tick.strftime(dates.PAYOUT_ID_FORMAT)
        await client.start(sagas.payout, accounts.Payout(payout_id), saga_id=payout_id)

    await run_schedule(start, dates.PAYOUT_CRON, zone="UTC", catch_up=dates.PAYOUT_CATCH_UP, clock=time)


async def get_client(request: Request) -> amends.SagaClient:
    client: amends.SagaClient = request.state.client
    return client


app = FastAPI(lifespan=lifespan)
Client = Annotated[amends.SagaClient, Depends(get_client)]
Id = Annotated[str, Path(pattern="^[A-Za-z0-9._-]{1,64}$")]  # It becomes part of a saga id.
PlanField = Annotated[Plan, Body(embed=True)]


@app.exception_handler(amends.AbortPendingError)
@app.exception_handler(amends.CoordinatorUnavailableError)
async def ask_to_repeat(request: Request, error: amends.CoordinatorError) -> JSONResponse:
    return JSONResponse({"error": error.reason}, 503)


async def load(subscription_id: str) -> Subscription:
    async with sessions() as session:
        subscription = await session.get(Subscription, subscription_id)
    if subscription is None:
        raise HTTPException(404)
    return subscription


async def change(subscription_id: str, *conditions: ColumnElement[bool], **values: object) -> str:
    """Update a subscription, and return the id of the only renewal that may still act on the old values."""
    async with sessions.begin() as session:
        await session.execute(update(Subscription).filter_by(id=subscription_id).where(*conditions).values(values))
    return accounts.renewal_id(await load(subscription_id))


@app.put("/subscriptions/{subscription_id}", status_code=204)
async def subscribe(subscription_id: Id, plan: PlanField, card: Annotated[str, Body(max_length=64)]) -> None:
    """A repeat changes nothing. A customer who returns after a cancellation or a suspension needs a new id."""
    try:
        async with sessions.begin() as session:
            subscription = Subscription(id=subscription_id, plan=plan, card=card, paid_months=0, start_s=time())
            session.add(subscription)
            accounts.start_renewal(subscription, session)
    except IntegrityError:
        existing = await load(subscription_id)
        if (existing.state, existing.plan, existing.card) != ("active", plan, card):
            raise HTTPException(409, "this id is in use") from None


@app.get("/subscriptions/{subscription_id}")
async def show(subscription_id: Id) -> dict[str, object]:
    subscription = await load(subscription_id)
    return {"state": subscription.state, "plan": subscription.plan, "paid_months": subscription.paid_months}


@app.put("/subscriptions/{subscription_id}/plan", status_code=204)
async def change_plan(subscription_id: Id, plan: PlanField) -> None:
    """The next bill reads the new plan, so the saga needs no signal."""
    await change(subscription_id, plan=plan)


@app.delete("/subscriptions/{subscription_id}", status_code=204)
async def cancel(client: Client, subscription_id: Id) -> None:
    """No charge begins after the 204. The abort stops a saga that has read its bill, and waits for a running charge."""
    saga_id = await change(subscription_id, state="cancelled")
    with suppress(amends.SagaNotFoundError, amends.PastPointOfNoReturnError):
        await client.abort(saga_id, "the customer has cancelled")


@app.get("/overdue")
async def list_overdue() -> list[str]:
    """List the active subscriptions that should have paid or been suspended by now."""
    async with sessions() as session:
        active = await session.scalars(select(Subscription).filter_by(state="active"))
    limit_s = time() - dates.OVERDUE_AFTER.total_seconds()
    return [
        period.subscription_id
        for period in map(accounts.unpaid_period, active)
        if dates.due_time(period.start_time, period.month).timestamp() < limit_s
    ]


@app.post("/subscriptions/{subscription_id}/resume", status_code=204)
async def resume(client: Client, subscription_id: Id, *, not_charged: bool = False) -> None:
    """Replace a renewal that has rolled back. The new one has new idempotency keys, so the old must not have paid."""
    seen = await load(subscription_id)
    end = None
    with suppress(amends.SagaNotFoundError, amends.WaitTimeoutError):
        end = await client.handle(sagas.renewal, accounts.renewal_id(seen)).wait(timedelta(seconds=1))
    if seen.state != "active" or not isinstance(end, amends.Compensated):
        raise HTTPException(409, "this subscription is not active, or its renewal has not rolled back")
    if end.unproven and not not_charged:
        raise HTTPException(409, "check that the provider has no charge, then repeat with ?not_charged=true")

    unchanged = update(Subscription).filter_by(id=subscription_id, resume_count=seen.resume_count)
    async with sessions.begin() as session:
        if resumed := await session.scalar(
            unchanged.values(resume_count=seen.resume_count + 1).returning(Subscription)
        ):
            accounts.start_renewal(resumed, session)


@app.post("/webhooks/cards", status_code=204)
async def update_card(client: Client, event: provider.CardUpdated, webhook_secret: Annotated[str, Header()]) -> None:
    if not compare_digest(webhook_secret.encode(), settings.WEBHOOK_SECRET.encode()):
        raise HTTPException(401)

    is_newer = Subscription.card_version < event.version
    saga_id = await change(event.subscription_id, is_newer, card=event.card, card_version=event.version)
    with suppress(amends.SagaNotFoundError, amends.SignalNotExpectedError):
        await client.signal(saga_id, "card_updated", event)

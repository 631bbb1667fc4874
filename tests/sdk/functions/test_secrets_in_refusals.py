"""The texts that a step or a saga function writes for its saga show no sensitive field of what it has received."""

import asyncio
from dataclasses import dataclass, field

import grpc
import pytest

from amends import Rejected, Retry, RunningSaga, TryLater, WiringFault, current_step
from tests.sdk.functions.shop import MINUTE, Shop
from tests.support.virtual_time import on_virtual_time

pytestmark = [pytest.mark.virtual_time, pytest.mark.security]

NUMBER = "4000000000000002"
MASKED = "the card [REDACTED] is declined"


@dataclass
class Card:
    number: str = field(default=NUMBER, repr=False)
    pin: int = field(default=500, repr=False)


def declined(card):
    return f"the card {card.number} is declined"


async def saga_of(shop, function):
    async with shop.started(function, Card()) as handle:
        await asyncio.sleep(30)
        return await handle.get()


async def saga_whose_step(action):
    shop = Shop()

    @shop.service.step(compensation=False, retry=Retry(maximum_attempts=1), heartbeat=MINUTE)
    async def charge(card: Card) -> None:
        if waiting := action(card):
            await waiting

    @shop.saga()
    async def flow(saga: RunningSaga, card: Card) -> None:
        await saga.call(charge(card))

    return await saga_of(shop, flow)


def texts_of(saga):
    return f"{saga.failure} {[intent.last_error for intent in saga.intents]} {saga.dead_letters}"


@pytest.mark.parametrize("refusal", [Rejected, TryLater, WiringFault])
@pytest.mark.parametrize("after_checkpoint", [False, True])
@on_virtual_time
async def test_refusal_is_masked(refusal, after_checkpoint, caplog):
    def charge(card):
        if after_checkpoint:
            current_step().report(checkpoint=1)
        raise refusal(declined(card))

    texts = texts_of(await saga_whose_step(charge))

    assert MASKED in texts
    assert NUMBER not in texts + caplog.text


@on_virtual_time
async def test_metadata_loses_a_long_secret_and_keeps_an_amount_that_equals_a_short_one():
    def charge(card):
        raise Rejected("no", code=grpc.StatusCode.NOT_FOUND, metadata={"card": card.number, "limit": "500"})

    saga = await saga_whose_step(charge)

    assert dict(saga.failure.metadata) == {"card": "[REDACTED]", "limit": "500"}


@on_virtual_time
async def test_short_secret_is_not_masked_inside_a_longer_number():
    def charge(card):
        raise Rejected(f"order 15002 has the wrong PIN {card.pin}")

    saga = await saga_whose_step(charge)

    assert saga.failure.message == "order 15002 has the wrong PIN [REDACTED]"


@on_virtual_time
async def test_progress_is_masked():
    def charge(card):
        current_step().report(declined(card))
        return asyncio.sleep(50)

    saga = await saga_whose_step(charge)

    assert MASKED in saga.intents[-1].progress


@on_virtual_time
async def test_reason_of_an_abort_is_masked():
    saga = await saga_whose_step(lambda card: current_step().abort_saga(declined(card)))

    assert MASKED in saga.failure.message


@on_virtual_time
async def test_rejection_of_a_saga_function_is_masked():
    shop = Shop()

    @shop.saga()
    async def flow(saga: RunningSaga, card: Card) -> None:
        text = declined(card)
        card.number = ""
        raise Rejected(text, metadata={"text": text})

    saga = await saga_of(shop, flow)

    assert saga.failure.message == MASKED
    assert saga.failure.metadata["text"] == MASKED

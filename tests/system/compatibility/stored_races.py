"""Leaves the saga functions of `races` unfinished at a node, with a worker in this process."""

import asyncio
from contextlib import asynccontextmanager

from amends import SagaClient
from tests.support.scenarios import races
from tests.support.scenarios.races import Note, start_blocked


@asynccontextmanager
async def client_and_worker(address):
    async with (
        races.serving("functions", races.functions, address),
        races.serving_steps(address),
        SagaClient(address) as client,
    ):
        yield client


async def signal_during(client, function, saga_id, call, *names):
    """Start a saga, and send it signals while a call is blocked."""
    handle = await start_blocked(client, function, saga_id, call)
    for name in names:
        await handle.signal(name, Note())
    return handle


async def race_steps_with_signals(address):
    """Take four sagas to their last wait, and return the calls of each."""
    async with client_and_worker(address) as client:
        handles = await asyncio.gather(
            signal_during(client, races.cancellable, "unseen", "pack", "cancel"),
            start_blocked(client, races.cancellable, "listening", "charge", text="rest"),
            signal_during(client, races.payable, "paid", "pack", "paid"),
            signal_during(client, races.rental, "rental", "remind", "extend", "paid"),
        )
        races.open_gates()
        await asyncio.gather(*map(races.awaits_close, handles))
    return races.calls


async def cancel_one_pending_call(address):
    """Leave two sagas with a call that meets an outage. One of them has cancelled its call."""
    async with client_and_worker(address) as client:
        await client.start(races.abandoning, Note(), saga_id="wanted")
        cancelled = await client.start(races.abandoning, Note(), saga_id="cancelled")
        await races.called("wanted", "down")
        await races.called("cancelled", "down")

        await cancelled.signal("cancel", Note())
        await races.awaits_close(cancelled)

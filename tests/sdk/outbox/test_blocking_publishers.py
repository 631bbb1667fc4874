"""A publisher may have a plain `def publish`, which either blocks or returns something to wait for."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from tests.sdk.outbox.databases import KINDS, QUICK, database_for, texts


@pytest.fixture(params=KINDS[:1])
async def database(request, tmp_path):
    async with database_for(request, tmp_path) as database:
        yield database


@pytest.mark.parametrize("form", ["blocking", "coroutine", "future"])
async def test_plain_publish_repeats_only_the_event_that_failed(database, form):
    attempts = []

    def send(event):
        attempts.append(event)
        if len(attempts) == 1:
            raise RuntimeError("the broker has refused the event")

    forms = {
        "blocking": send,
        "coroutine": lambda event: asyncio.to_thread(send, event),
        "future": lambda event: pool.submit(send, event),
    }
    await database.publish("order", "placed", "paid")

    with ThreadPoolExecutor() as pool:
        async with database.relay(SimpleNamespace(publish=forms[form]), QUICK):
            await database.until(lambda: database.written() == [], what="both events are delivered")

    assert texts(attempts) == ["placed", "placed", "paid"]


async def test_plain_publish_never_runs_on_the_event_loop(database):
    """Neither the text of its error nor an awaitable result moves it there, where it would block every other task."""
    threads = []

    def publish(_event):
        threads.append(threading.current_thread())
        if len(threads) == 1:
            raise RuntimeError("no running event loop")
        return asyncio.sleep(0)

    await database.publish("order", "placed", "paid")

    async with database.relay(SimpleNamespace(publish=publish), QUICK):
        await database.until(lambda: database.written() == [], what="both events are delivered")

    assert len(threads) == 3
    assert threading.current_thread() not in threads


async def test_blocked_publish_does_not_delay_another_key(database):
    """O4: each call returns only when the other one has begun."""
    both_running = threading.Barrier(2, timeout=30)
    await database.publish("first", "placed")
    await database.publish("second", "placed")

    async with database.relay(SimpleNamespace(publish=lambda _event: both_running.wait()), QUICK):
        await database.until(lambda: database.written() == [], what="both events are delivered")

    assert not both_running.broken

"""Lets the relay await a publisher whose `publish` may block."""

from __future__ import annotations

import asyncio
import inspect
from concurrent.futures import Future
from typing import cast

from amends._shared.threads import ThreadPool
from amends._storage.outbox.event import Event, Publisher

MAX_THREADS = 32


class AsyncPublisher:
    """Runs a plain `def publish` in a thread, until its result shows that it only wraps async code."""

    def __init__(self, publisher: Publisher) -> None:
        self._publisher = publisher
        self._returns_awaitable = False
        self._threads = ThreadPool(MAX_THREADS, thread_name_prefix="amends-publisher")

    async def publish(self, event: Event) -> None:
        result = await self._call(event)
        if isinstance(result, Future):  # The broker has not confirmed the event yet.
            await asyncio.wrap_future(cast("Future[object]", result))
        elif inspect.isawaitable(result):
            self._returns_awaitable = True
            await result

    async def _call(self, event: Event) -> object:
        publish = self._publisher.publish
        if not (self._returns_awaitable or inspect.iscoroutinefunction(publish)):
            try:
                return await asyncio.wrap_future(self._threads.submit(publish, event))
            except RuntimeError as error:
                # A `def` that returns `asyncio.create_task(...)` works only on the loop. An event may be repeated.
                if "event loop" not in str(error):
                    raise
        return publish(event)

"""Gives a `SyncSagaClient` the interface of the async client, so that the same generated programs drive both."""

import asyncio
from functools import partial

from amends import SyncAttachedSaga, SyncOpenSaga, SyncSagaHandle

NOT_AWAITED = ("handle", "end", "defer", "keep", "detach")
ENTERED = ("open", "attach", "effect")


class Threaded:
    """Runs each blocking method of a client, handle or saga in a thread. As in sync code, nothing cancels it."""

    def __init__(self, blocking, threads):
        self._blocking = blocking
        self._threads = threads

    def __getattr__(self, name):
        member = getattr(self._blocking, name)
        if name == "watch":
            return partial(self._iterate, member)
        if name in ENTERED:
            return lambda *arguments, **options: Entered(member(*arguments, **options), self._threads)
        if name in NOT_AWAITED:
            return lambda *arguments, **options: self._wrap(member(*arguments, **options))
        return partial(self._run, member) if hasattr(type(member), "__func__") else member

    def _wrap(self, result):
        is_blocking = isinstance(result, SyncSagaHandle | SyncOpenSaga | SyncAttachedSaga)
        return Threaded(result, self._threads) if is_blocking else result

    async def _run(self, function, /, *arguments, **options):
        work = partial(function, *arguments, **options)
        return self._wrap(await asyncio.get_running_loop().run_in_executor(self._threads, work))

    async def _iterate(self, function):
        items = function()
        while (item := await self._run(next, items, None)) is not None:
            yield item


class Entered(Threaded):
    """A context manager that also stands for its value, as `OpenSaga` does."""

    def __init__(self, manager, threads):
        super().__init__(None, threads)
        self._manager = manager

    @property
    def outcome(self):
        return self._blocking and self._blocking.outcome

    async def __aenter__(self):
        value = await self._run(self._manager.__enter__)
        self._blocking = value._blocking if isinstance(value, Threaded) else value
        return value

    async def __aexit__(self, *error):
        return await self._run(self._manager.__exit__, *error)

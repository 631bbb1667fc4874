"""Plays one function body on either side of the point of no return, with or without a replay after each call."""

import asyncio
import inspect
from contextlib import asynccontextmanager

from amends import RunningSaga, SyncRunningSaga, TryLater
from amends._functions.runs.replaying_run import Run
from amends.testing import Rehearsal
from amends.testing._runtime.fault import NoFault, RunFactory
from tests.sdk.functions.shop import HOUR, Item, Shop


class Replays(NoFault, RunFactory):
    def new_run(self, *arguments):
        return Run(*arguments)


class Stage(Shop):
    """`errors` has what a call raises, by its entry in the log. `send` has no compensation."""

    def __init__(self, *, is_final, is_replayed):
        super().__init__()
        self.is_final = is_final
        self.is_replayed = is_replayed
        self.errors = {"down": TryLater("down")}
        self.undo_s = 0

        @self.service.step
        async def hold(item: Item) -> None:
            await self._work(item.name, item.takes_s)

        @hold.compensate
        async def release(item: Item, _response: None) -> None:
            await self._work(f"undo {item.name}", self.undo_s)

        @self.service.step
        async def send(item: Item) -> None:
            await self._work(item.name, item.takes_s)

        self.hold = lambda *fields: hold(Item(*fields))
        self.send = lambda *fields: send(Item(*fields))

    async def _work(self, entry, takes_s):
        await asyncio.sleep(takes_s)
        if entry in self.errors:
            raise self.errors[entry]
        if entry:
            self.log.append(entry)

    def declined(self, takes_s=0):
        return self.do("declined", takes_s, is_refused=True)

    @asynccontextmanager
    async def playing(self, body, limit=5 * HOUR):
        async def flow(saga: RunningSaga, item: Item) -> None:
            if self.is_final:
                await saga.pivot("begin", self.send(""))
            await body(saga)

        def blocking_flow(saga: SyncRunningSaga, item: Item) -> None:
            if self.is_final:
                saga.pivot("begin", self.send(""))
            body(saga)

        function = self.saga(timeout=limit)(flow if inspect.iscoroutinefunction(body) else blocking_flow)
        fault = Replays() if self.is_replayed else None
        async with Rehearsal({"shop": [self.service]}, allow_failed_runs=True, fault=fault) as self.rehearsal:
            yield await self.rehearsal.client.start(function, Item(), saga_id="s")

    async def story(self, handle):
        end = await self.end(handle)
        return f"{type(end).__name__}: {', '.join(self.log)}"

    async def play(self, body):
        async with self.playing(body) as handle:
            story = await self.story(handle)
        assert self.rehearsal.warnings == []
        return story

    async def letter(self, handle):
        await asyncio.sleep(1_800)
        (letter,) = (await handle.get()).dead_letters
        return letter

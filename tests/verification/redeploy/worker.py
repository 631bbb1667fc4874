"""One process of the application in a folder: `FOLDER embedded URL`, `FOLDER replicas ADDRESS` or `FOLDER check ...`.

It takes commands over TCP, so that each start and signal comes from the classes of one release. A saga's id says what
happens to it: see `deployment.STAGES`.
"""

# ruff: noqa: T201 - a program, whose result is its output
import asyncio
import gc
import json
import os
import signal
import sys
import time
from contextlib import asynccontextmanager, closing, contextmanager, redirect_stdout
from importlib import import_module

import amends
from amends.cli.app import run
from amends.errors import AmendsError, SagaIdInUseError
from amends.v1.saga_pb2 import OUTCOME_NOT_SENT, Intent, Saga
from tests.support.fork_server import PRELOADED
from tests.support.waiting import pause
from tests.verification.redeploy import journal

for _module in (
    *PRELOADED["amends_coordinator"],
    "amends._embedded.api",
    "amends._embedded.ledger_reader",
    "amends._payloads.pydantic_classes",
    "amends_coordinator.definitions.explain",
):
    import_module(_module)  # once, in the fork server

SETTLE_BOUND_S = 60


@contextmanager
def recording_errors(saga_id):
    try:
        yield
    except AmendsError as error:
        journal.record(saga_id, "error", text=repr(error))


class Commands:
    """Acts on one saga. A saga whose call is not sent for `patience_s` seconds counts as stuck."""

    def __init__(self, app, client, saga_id, patience_s):
        self._app = app
        self._client = client
        self._id = saga_id
        self._patience_s = patience_s
        self._order = app.new_order(uses_defaults=".defaults" in saga_id)
        self._granted = ".declined" not in saga_id
        self._stage = saga_id.rpartition(".")[2]

    async def begin(self):
        """Start the saga and bring it to its stage."""
        if ".moved" in self._id:
            self._stage = "waiting"
        calls = {name: list(journal.defaults_of(cls)) for name, cls in self._app.CALLS.items()}
        journal.record(self._id, "order", self._order, calls=calls, granted=self._granted)
        with recording_errors(self._id):
            await self._client.start(self._app.sale, self._order, saga_id=self._id)
            if self._stage != "waiting":
                await self._approve()
            await self._settle(self._is_at_stage)

    async def move(self):
        """Bring a waiting saga to its stage."""
        with recording_errors(self._id):
            await self._approve()
            await self._settle(self._is_at_stage)

    async def finish(self):
        """Repeat the start, send a missing signal, and record how the saga ends."""
        with recording_errors(self._id):
            try:
                await self._client.start(self._app.sale, self._order, saga_id=self._id)
            except SagaIdInUseError as error:
                journal.record(self._id, "refused_repeat", self._order, text=str(error))
            if self._stage == "waiting":
                await self._approve()
            saga = await self._settle(lambda _: False)
            text = "; ".join(filter(None, [saga.failure.message, *(each.last_error for each in saga.intents)]))
            journal.record(self._id, "end", state=Saga.State.Name(saga.state).removeprefix("STATE_"), text=text)
            if saga.state == Saga.STATE_COMMITTED:
                journal.record(self._id, "output", await self._client.handle(self._app.sale, self._id).result())

    async def _approve(self):
        approval = self._app.new_approval(granted=self._granted)
        journal.record(self._id, "approval", approval)
        await self._app.send(self._client, self._id, approval)

    def _is_at_stage(self, saga):
        if self._stage == "waiting":
            return any(each.state == Intent.STATE_WAITING and each.step != "amends_run" for each in saga.intents)
        return any(each["event"] == self._stage for each in journal.read(os.environ[journal.FOLDER])[self._id])

    async def _settle(self, is_enough):
        began_s = sent_s = time.monotonic()
        while True:
            await pause(1)  # Polling more often would cost more than the sagas.
            saga = await self._client.get(self._id)
            now_s = time.monotonic()
            pending = [each for each in saga.intents if each.state == Intent.STATE_PENDING]
            if not any(last.outcome == OUTCOME_NOT_SENT for each in pending for last in each.attempts[-2:]):
                sent_s = now_s
            is_stuck = saga.attention_required or now_s > min(sent_s + self._patience_s, began_s + SETTLE_BOUND_S)
            if is_stuck or saga.HasField("end_time") or is_enough(saga):
                return saga


@asynccontextmanager
async def replica(address, *, services):
    server = amends.ParticipantServer("shop", coordinator=address, stop_grace_s=0.05)
    for service in services:
        server.add(service)
    async with server, amends.SagaClient(address) as client:
        await server.announced()
        yield client


async def serve(mode, target):
    app = import_module("app")
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)

    async def obey(reader, writer):
        with closing(writer):
            command, saga_ids, patience_s = json.loads(await reader.readline())
            await asyncio.gather(*(getattr(Commands(app, client, each, patience_s), command)() for each in saga_ids))
            writer.write(b"done")

    connect = amends.embedded if mode == "embedded" else replica
    async with (
        connect(target, services=app.SERVICES) as client,
        await asyncio.start_server(obey, "127.0.0.1", 0) as server,
    ):
        print(f"listening on 127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
        await stopping.wait()


def main():
    gc.disable()  # The process lives for seconds.
    os.chdir(folder := sys.argv.pop(1))
    if sys.argv[1] == "check":
        # The inherited stream takes the pipe for a seekable file.
        with os.fdopen(1, "w") as output, redirect_stdout(output):
            return run()
    sys.path.insert(0, folder)
    asyncio.run(serve(*sys.argv[1:]))
    return 0


if __name__ == "__main__":
    os._exit(main())  # The interpreter's shutdown would copy every page that it shares with the fork server.

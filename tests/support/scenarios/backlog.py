"""A coordinator whose sagas wait behind a rate of one call in 1,000 seconds."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

from amends import ParticipantServer, Saga, Service
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause

METHOD = "test.Mail/Send"
BACKLOG = 30
HEAD = "mail-0"
"""The first waiting saga has a queued call."""
TAIL = f"mail-{BACKLOG - 1}"
"""The last waiting saga has no intents."""


@dataclass
class Letter:
    pass


mail = Service("test.Mail", barrier=False, rate=1 / 1000)


@mail.step
async def send(_: Letter) -> None:
    pass


MAIL = Saga("mail", input=Letter, timeout=timedelta(days=30))
MAIL.pivot("send", send(MAIL.input))


@asynccontextmanager
async def backlog(folder, **settings):
    async with in_process_coordinator(
        folder, **settings | {"connect_gate_s": 20, "max_running_sagas": 100}
    ) as coordinator:
        server = ParticipantServer("mail", coordinator=coordinator.address, stop_grace_s=0)
        client = coordinator.client
        server.add(mail)

        async with server, asyncio.timeout(50):
            await server.announced()
            await client.run(MAIL, Letter(), saga_id="sent")

            await client.start(MAIL, Letter(), saga_id=HEAD)
            while not any(each.waits_for for each in (await client.get(HEAD)).intents):
                await pause()

            await asyncio.gather(*(client.start(MAIL, Letter(), saga_id=f"mail-{n}") for n in range(1, BACKLOG - 1)))
            await client.start(MAIL, Letter(), saga_id=TAIL)
            yield coordinator

"""No wait or watch returns a version older than an acknowledged command (S11)."""

import asyncio
from contextlib import aclosing

import pytest

from amends import Retry
from amends_coordinator.core.model.states import Resolution, SagaState
from amends_coordinator.ledger.memory.ledger import MemoryLedger
from amends_coordinator.ports.engine import Actor, StartRequest
from tests.support.engine.running import REFUSED, running_engine, stored, succeed
from tests.support.scenarios.sagas import Do, steps
from tests.support.waiting import eventually

pytestmark = pytest.mark.unit

ACTOR = Actor(actor="test", claimed_actor="", reason="a test")
ONCE = Retry(maximum_refusal_count=1)
COMMANDS = {
    "abort": lambda node, _: node.engine.commands.abort("s", ACTOR),
    "run_now": lambda node, _: node.retry_now("s"),
    "terminate": lambda node, _: node.engine.commands.terminate("s", ACTOR),
    "retry": lambda node, letter: node.engine.commands.retry(letter, ACTOR, forced=False),
    "resolve": lambda node, letter: node.engine.commands.resolve(
        letter, ACTOR, resolution=Resolution.HAPPENED, response=b""
    ),
}


class LaggingLedger(MemoryLedger):
    """While `lagging`, executors never get a reply, so their copy of the saga stays old."""

    lagging = False
    blocked = False

    async def _lag(self):
        if self.lagging and asyncio.current_task().get_name().startswith("saga "):
            self.blocked = True
            await asyncio.Event().wait()

    async def load(self, saga_id):
        await self._lag()
        return await super().load(saga_id)

    async def append(self, write):
        await self._lag()
        return await super().append(write)


async def start(node, saga):
    definition = await node.ledger.put_definition(stored(saga))
    await node.engine.start(StartRequest(saga_id="s", definition=definition, input=b""))


async def only_a_succeeds(request):
    return await succeed(request) if request.key == "s/a/action" else REFUSED


async def assert_reads_see(node, command):
    letters = (await node.ledger.load("s")).saga.dead_letters
    written = await COMMANDS[command](node, letters and letters[0].id)
    assert (await node.engine.wait("s", timeout_s=0)).version >= written.version
    async with aclosing(node.engine.watch("s", known_version=0)) as changes:
        assert (await anext(changes)).version >= written.version


@pytest.mark.parametrize("command", ["abort", "run_now", "terminate"])
async def test_command_on_a_running_saga(command):
    async with running_engine(LaggingLedger(), answer=lambda _: asyncio.Event().wait()) as node:
        await node.start("s")
        node.ledger.lagging = True
        await assert_reads_see(node, command)


@pytest.mark.parametrize("command", ["retry", "resolve", "run_now", "terminate"])
async def test_command_right_after_run_now(command):
    async with running_engine(LaggingLedger(), answer=only_a_succeeds) as node:
        await start(node, steps("a", "b", undo_retry=ONCE))
        assert (await node.end("s")).saga.state is SagaState.COMPENSATION_FAILED
        node.ledger.lagging = True
        await node.retry_now("s")
        await eventually(lambda: node.ledger.blocked, what="an executor holds the failed saga")
        await assert_reads_see(node, command)


@pytest.mark.parametrize("command", ["retry", "resolve"])
async def test_command_on_an_ended_saga(command):
    saga = steps("b")
    saga.on_compensated("notify", Do(name="notify"), retry=ONCE)
    async with running_engine(LaggingLedger(), answer=only_a_succeeds, max_running_sagas=1) as node:
        await start(node, saga)
        await eventually(lambda: node.running_sagas == 0, what="the last step is parked")
        node.participants.answer = lambda _: asyncio.Event().wait()
        await node.start("takes-the-only-slot")
        await assert_reads_see(node, command)

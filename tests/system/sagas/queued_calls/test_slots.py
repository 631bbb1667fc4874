"""Calls that wait for a slot: a crash adds no doubt to them, and a participant's server adds no limit of its own."""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta

import grpc
import pytest
from structlog.testing import capture_logs

from amends import Committed, ParticipantServer, Rejected, Saga, SagaClient, Service, current_step
from amends.v1 import saga_pb2
from scenario.v1.scenario_pb2 import ScenarioInput
from tests.support.processes import free_port
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.processes import coordinator
from tests.support.scenarios.raw import RawSteps, Reply, served
from tests.support.scenarios.sagas import Do
from tests.support.waiting import eventually, pause

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

BOUND_S = 30
LONG = timedelta(seconds=90)
SAGA_IDS = [f"saga-{number}" for number in range(5)]


@dataclass
class Order:
    copies: list[int] = field(default_factory=list)


desk = Service("test.Desk", barrier=False)


@desk.step
async def accept(_: Order) -> None:
    pass


@desk.step
async def refuse(_: Order) -> None:
    raise Rejected("sold out")


class Post:
    """A limited service. It lists each call that it receives, and never answers the saga "on-the-wire"."""

    def __init__(self, received: list[tuple[str, str]], rate: float | None = None) -> None:
        self.service = Service("test.Post", barrier=False, rate=rate, timeout=LONG)

        @self.service.step
        async def send(_: Order) -> None:
            call = current_step()
            received.append((call.saga_id, call.step))
            if call.saga_id == "on-the-wire":
                await asyncio.Event().wait()
            if call.step == "charge":
                raise Rejected("the card is declined")

        self.send = send


send = Post([]).send

MAIL, CARD, FAN_OUT, UNDONE = (Saga(name, input=Order) for name in ("mail", "card", "fan-out", "undone"))
MAIL.pivot("send", send(MAIL.input), at_most_once=True)
CARD.pivot("charge", send(CARD.input))
FAN_OUT.for_each("send", FAN_OUT.input.copies, lambda _: send(Order()), compensation=accept(Order()), at_most_once=True)
UNDONE.step("accept", accept(UNDONE.input), compensation=send(UNDONE.input))
UNDONE.pivot("refuse", refuse(UNDONE.input))


async def run(client, saga, saga_id):
    """Run a declared saga, or a client-driven one if `saga` is None."""
    if saga is not None:
        await client.run(saga, Order([1, 2, 3]), saga_id=saga_id)
        return
    async with client.open(saga_id) as driven:
        await driven.call("send", send(Order()), compensation=accept(Order()), at_most_once=True)


@asynccontextmanager
async def serving(name, service, node, **options):
    server = ParticipantServer(name, coordinator=node.address, stop_grace_s=0, **options)
    server.add(service)
    async with server:
        yield server


@pytest.fixture
async def node(tmp_path):
    process = coordinator(tmp_path)
    await process.start()
    yield process
    await process.kill()


async def calls_to_post(client):
    sagas = [await client.get(saga.saga_id) async for saga in client.list() if saga.saga_id in SAGA_IDS]
    return [intent for saga in sagas for intent in saga.intents if "test.Post/" in intent.method]


async def wait_until_queued(client, count):
    """Return once `count` calls wait without an attempt. A rate first has to turn them away."""
    end_s = asyncio.get_running_loop().time() + BOUND_S
    while (attempts := [call.attempt_count for call in await calls_to_post(client)]) != [0] * count:
        assert asyncio.get_running_loop().time() < end_s, f"the waiting calls have these attempt counts: {attempts}"
        await pause(0.05)


@pytest.mark.sampled(2)
@pytest.mark.crash
@pytest.mark.parametrize(
    ("saga", "steps", "state", "limit"),
    [
        pytest.param(CARD, ["charge"], "COMPENSATED", "rate", id="declined-pivot"),
        pytest.param(MAIL, ["send"], "COMMITTED", "rate", id="at-most-once"),
        pytest.param(MAIL, ["send"], "COMMITTED", "capacity", id="at-most-once-behind-capacity"),
        pytest.param(None, ["send"], "COMMITTED", "rate", id="client-driven"),
        pytest.param(FAN_OUT, ["send.0", "send.1", "send.2"], "COMMITTED", "rate", id="fan-out"),
        pytest.param(UNDONE, ["accept"], "COMPENSATED", "rate", id="compensation"),
    ],
)
async def test_kill_leaves_only_the_call_on_the_wire_in_doubt(node, saga, steps, state, limit):
    """S13: each call that waited at the kill is sent once, and none has an unknown attempt.

    One unanswered call uses up the limit. The rate's next turn is a minute away, so no probe is in flight at the kill.
    The participant then restarts with a higher rate.
    """
    received = []
    expected = [(saga_id, step) for saga_id in SAGA_IDS for step in steps]
    rates, capacity = ((1 / 60, 50), 0) if limit == "rate" else ((None, None), 1)
    slow, fast = (Post(received, rate).service for rate in rates)
    options = {"port": free_port(), "capacity": capacity}

    async with SagaClient(node.address) as client, serving("desk", desk, node) as front, asyncio.TaskGroup() as group:
        async with serving("post", slow, node, **options) as back:
            await asyncio.gather(front.announced(), back.announced())
            await client.start(MAIL, Order(), saga_id="on-the-wire")
            await eventually(lambda: bool(received), what="the first call arrives")
            runs = [group.create_task(run(client, saga, saga_id)) for saga_id in SAGA_IDS]
            await wait_until_queued(client, len(expected))
            await node.kill()

        async with serving("post", fast, node, **options):
            await node.start()
            await asyncio.wait_for(asyncio.gather(*runs), BOUND_S)
            async with asyncio.timeout(BOUND_S):
                while not (letters := (await client.get("on-the-wire")).dead_letters):
                    await pause()
            ended = [await client.get(saga_id) for saga_id in SAGA_IDS]
            calls = await calls_to_post(client)

    assert [letter.reason for letter in letters] == [saga_pb2.DeadLetter.REASON_OUTCOME_UNKNOWN]
    assert sorted(received) == [("on-the-wire", "send"), *expected]
    assert {saga_pb2.Saga.State.Name(each.state) for each in ended} == {f"STATE_{state}"}
    assert not [each.saga_id for each in ended if each.unproven or each.dead_letters]
    assert saga_pb2.OUTCOME_UNKNOWN not in {attempt.outcome for call in calls for attempt in call.attempts}


async def test_first_call_of_a_saga_is_logged_when_it_waits(tmp_path):
    received = []
    with capture_logs() as logs:
        async with (
            in_process_coordinator(tmp_path, connect_gate_s=20) as node,
            serving("post", Post(received).service, node, capacity=1) as server,
        ):
            await server.announced()
            await node.client.start(MAIL, Order(), saga_id="on-the-wire")
            await eventually(lambda: bool(received), what="the first call arrives")
            await node.client.start(MAIL, Order())
            assert [line["method"] for line in logs if line["event"] == "calls wait for a slot"] == ["test.Post/Send"]


async def check_health_slowly(_request, _context):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 1.2)
    return b""


SLOW_HEALTH = grpc.method_handlers_generic_handler(
    "grpc.health.v1.Health", {"Check": grpc.unary_unary_rpc_method_handler(check_health_slowly)}
)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "server",
    [
        pytest.param({"options": [("grpc.max_concurrent_streams", 100)]}, id="100-streams"),
        pytest.param({"other_services": [SLOW_HEALTH]}, id="slow-health-check"),
    ],
)
async def test_slow_calls_to_a_users_server_all_run_at_once(tmp_path, server):
    """S13: no recorded attempt waits for a stream or a health check. The server answers once it has all 250 calls."""
    count = 250
    answer = asyncio.Event()
    steps = RawSteps(plan={"a/action": [Reply(until=answer)]})
    saga = Saga("slow", input=ScenarioInput)
    saga.pivot("a", Do(name="a"), timeout=LONG)

    async with served(steps, **server), in_process_coordinator(tmp_path, connect_gate_s=20) as node:
        await node.announce("own", steps.address)
        handles = await asyncio.gather(*(node.client.start(saga, ScenarioInput()) for _ in range(count)))
        with suppress(AssertionError):  # The assertion below also shows how many arrived.
            await eventually(lambda: steps.has_seen(count), what="the server has every call", bound_s=BOUND_S)
        at_once = len(steps.seen)
        answer.set()
        ends = [await handle.wait(LONG) for handle in handles]

    assert at_once == count
    assert all(isinstance(end, Committed) for end in ends)
    assert [seen.metadata["amends-attempt"] for seen in steps.seen] == ["1"] * count

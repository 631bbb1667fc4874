"""Data that can never fit fails its step or is refused, both below and above the size of request that gRPC reads."""

import asyncio
import json
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest
from typer.testing import CliRunner

from amends import (
    Committed,
    Compensated,
    InvalidRequestError,
    ParticipantServer,
    RunningSaga,
    Service,
    Signal,
    StepFailed,
)
from amends.cli.app import app
from tests.support.scenarios.commands import cli
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.waiting import pause

pytestmark = [pytest.mark.scenario, pytest.mark.slow]

HOUR = timedelta(hours=1)
BOUND = timedelta(seconds=25)
MIB = 1 << 20
both_sizes = pytest.mark.parametrize("size", [2 * MIB, 5 * MIB])


class Files:
    """`calls` has the name of each handler that ran, and the length of its text."""

    def __init__(self):
        self.service = Service("oversized.Files", barrier=False)
        self.calls = []

        @self.service.step
        async def store(text: str) -> None:
            self.calls.append(("store", len(text)))

        @store.compensate
        async def delete(text: str) -> None:
            self.calls.append(("delete", len(text)))

        @self.service.step
        async def publish(text: str) -> None:
            self.calls.append(("publish", len(text)))

        @self.service.saga(timeout=HOUR)
        async def archive(saga: RunningSaga, text: str) -> None:
            await saga.retriable(publish(text))

        self.store = store
        self.publish = publish
        self.archive = archive
        self.saga = self.service.saga(timeout=HOUR)


@pytest.fixture
def files():
    return Files()


@pytest.fixture
async def serve(tmp_path, files):
    async with AsyncExitStack() as stack:

        async def start(**settings):
            node = await stack.enter_async_context(in_process_coordinator(tmp_path, connect_gate_s=20, **settings))
            server = ParticipantServer("files", coordinator=node.address)
            server.add(files.service)
            await stack.enter_async_context(server)
            await server.announced()
            return node

        yield start


async def parked(handle):
    async with asyncio.timeout(BOUND.total_seconds()):
        while not (saga := await handle.get()).dead_letters:
            await pause(0.05)
    return saga


@both_sizes
@pytest.mark.parametrize("place", ["call", "pivot", "child", "result"])
async def test_oversized_data_rolls_the_saga_back(files, serve, place, size):
    @files.saga
    async def upload(saga: RunningSaga) -> str:
        await saga.call(files.store("a"))
        text = "x" * size
        if place == "call":
            await saga.call(files.store(text))
        elif place == "pivot":
            await saga.pivot(files.publish(text))
        elif place == "child":
            await saga.pivot(files.archive(text))
        return text

    node = await serve()
    end = await node.client.run(upload(), wait_timeout=BOUND)

    assert (type(end), end.reason) == (Compensated, "BINDING_FAILED")
    assert "AMENDS_PAYLOAD_LIMIT_BYTES" in end.failure.message
    assert files.calls == [("store", 1), ("delete", 1)]


@both_sizes
async def test_function_catches_the_failure_and_replays_it(files, serve, size):
    runs = []

    @files.saga
    async def upload(saga: RunningSaga) -> str:
        runs.append(None)
        try:
            await saga.try_call(files.store("x" * size))
        except StepFailed as failure:
            if len(runs) == 1:
                raise RuntimeError("this forces a replay") from None
            await saga.call(files.store("a"))
            return failure.reason
        return "stored"

    node = await serve()
    end = await node.client.run(upload(), wait_timeout=BOUND)

    assert end.output == "BINDING_FAILED"
    assert len(runs) > 1
    assert files.calls == [("store", 1)]


async def test_step_with_an_oversized_result_is_repeated_once_and_then_compensated(files, serve):
    @files.service.step
    async def render() -> str:
        files.calls.append("render")
        return "x" * 2 * MIB

    @render.compensate
    async def discard() -> None:
        files.calls.append("discard")

    @files.saga
    async def upload(saga: RunningSaga) -> None:
        await saga.call(render())

    node = await serve()
    end = await node.client.run(upload(), wait_timeout=BOUND)

    assert isinstance(end, Compensated)
    assert "AMENDS_PAYLOAD_LIMIT_BYTES" in end.failure.message
    assert files.calls == ["render", "render", "discard"]


async def test_step_that_exceeds_the_size_of_its_saga_fails(files, serve):
    @files.saga
    async def upload(saga: RunningSaga) -> None:
        for _ in range(5):
            await saga.call(files.store("x" * 300_000))

    node = await serve(saga_limit_bytes=MIB)
    end = await node.client.run(upload(), wait_timeout=BOUND)

    assert (type(end), end.reason) == (Compensated, "BINDING_FAILED")
    assert "AMENDS_SAGA_LIMIT_BYTES" in end.failure.message
    assert files.calls.count(("store", 300_000)) == files.calls.count(("delete", 300_000)) > 0


@pytest.mark.parametrize("is_child", [False, True])
async def test_call_that_must_succeed_may_exceed_the_payload_limit(files, serve, is_child):
    @files.saga
    async def upload(saga: RunningSaga) -> None:
        await saga.retriable((files.archive if is_child else files.publish)("x" * 2 * MIB))

    node = await serve()

    assert isinstance(await node.client.run(upload(), wait_timeout=BOUND), Committed)
    assert files.calls == [("publish", 2 * MIB)]


@pytest.mark.parametrize("place", ["retriable", "result"])
async def test_oversized_data_after_the_pivot_opens_a_dead_letter_at_once(files, serve, place):
    size = 5 * MIB

    @files.saga
    async def upload(saga: RunningSaga) -> str:
        await saga.pivot(files.publish("a"))
        if place == "retriable":
            await saga.retriable(files.publish("x" * size))
        return "x" * size

    node = await serve()
    handle = await node.client.start(upload())
    saga = await parked(handle)

    assert saga.intents[0].attempt_count == 1
    assert "AMENDS_PAYLOAD_LIMIT_BYTES" in saga.intents[0].last_error
    assert files.calls == [("publish", 1)]

    size = 2
    await cli(node, "deadletter", "retry", saga.dead_letters[0].dead_letter_id, "--reason", "corrected")
    assert (await handle.wait(BOUND)).output == "xx"


async def test_uncaught_failure_after_the_pivot_does_not_offer_a_retry_of_the_empty_request(files, serve):
    @files.saga
    async def upload(saga: RunningSaga) -> None:
        await saga.pivot(files.publish("a"))
        await saga.try_call(files.store("x" * 2 * MIB))

    node = await serve()
    handle = await node.client.start(upload())
    async with asyncio.timeout(BOUND.total_seconds()):
        while (saga := await handle.get()).intents[0].attempt_count < 2:
            await pause(0.05)

    assert saga.intents[-1].state == saga.intents[-1].STATE_REJECTED
    assert not saga.dead_letters


@both_sizes
async def test_oversized_input_and_signal_are_refused_with_the_name_of_the_limit(files, serve, tmp_path, size):
    note = Signal("note", str)

    @files.service.saga(timeout=HOUR, signals=[note])
    async def review(saga: RunningSaga) -> None:
        await saga.wait_for(note)

    node = await serve()
    handle = await node.client.start(review())
    await node.client.run(files.archive("a"), wait_timeout=BOUND)
    (tmp_path / "input.json").write_text(json.dumps({"text": "x" * size}))

    with pytest.raises(InvalidRequestError, match="AMENDS_PAYLOAD_LIMIT_BYTES"):
        await node.client.start(files.archive("x" * size))
    with pytest.raises(InvalidRequestError, match="AMENDS_PAYLOAD_LIMIT_BYTES"):
        await handle.signal(note, "x" * size, event_id="note-1")

    arguments = ["saga", "start", "archive", "--input", f"@{tmp_path}/input.json", "--coordinator", node.address]
    result = await asyncio.to_thread(CliRunner().invoke, app, arguments)
    assert result.exit_code != 0
    assert "AMENDS_PAYLOAD_LIMIT_BYTES" in result.output
    assert "Check the address" not in result.output

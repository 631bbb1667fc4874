"""During a rolling upgrade, a released node leaves alone the sagas whose rules it does not know (S4)."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import grpc
import httpx
import pytest
from typer.testing import CliRunner

from amends import (
    Compensated,
    CoordinatorError,
    Guarantee,
    ParticipantServer,
    Rejected,
    Retry,
    Saga,
    SagaClient,
    Service,
    current_step,
)
from amends._client.arguments import pack
from amends.cli.app import app
from amends.errors import NotYetError
from amends.http import send
from amends.v1.operator_service_pb2 import Hold, ReleaseHoldRequest
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from amends.v1.saga_service_pb2 import GetSagaDefinitionRequest, StartSagaRequest
from amends.v1.saga_service_pb2_grpc import SagaServiceStub
from amends_coordinator.ledger.factory import upgrade
from tests.support.ledger.servers import ask
from tests.support.release import migrate, python_path
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.support.scenarios.processes import coordinator
from tests.support.waiting import GROWING_TIMEOUTS_S, pause

pytestmark = [pytest.mark.compatibility, pytest.mark.slow]

BOUND = timedelta(seconds=60)
OWNED = "SELECT id FROM saga WHERE owner IN (SELECT node_id FROM node WHERE format = 1)"


@dataclass
class Payment:
    declined: bool = False


@Service("mixed.Absent", barrier=False).step
async def unserved(payment: Payment) -> None:
    pass


def waiting(name, seconds):
    saga = Saga(name, input=Payment, timeout=timedelta(seconds=seconds))
    saga.wait_for("approval", Payment)
    return saga


@pytest.fixture
async def old(release_0_1_0_second, postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    node = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, PYTHONPATH=python_path(release_0_1_0_second))
    yield node
    await node.kill()


async def sweep(old, control_id="control"):
    """Return once the released node has ended the control saga, which becomes due last."""
    async with SagaClient(old.address) as client:
        assert isinstance(await client.handle(waiting("control", 4), control_id).wait(BOUND), Compensated)


async def test_saga_with_a_replay_waits_for_a_current_node(old, postgres_database, tmp_path):
    bank = Service("test.Bank", guarantee=Guarantee.BARRIER)
    replaying = asyncio.Event()
    answer = asyncio.Event()

    @bank.step
    async def debit(_: Payment) -> Payment:
        if current_step().attempt == 1:
            raise ConnectionError
        replaying.set()
        await answer.wait()
        raise Rejected("declined", sealed=True)

    @debit.compensate
    async def refund(_: Payment, __: Payment | None) -> None:
        raise AssertionError("nothing was debited")

    saga = Saga("pay", input=Payment)
    saga.step("debit", debit(saga.input), rejected_if=lambda paid: paid.declined, retry=Retry(maximum_attempts=1))

    await old.start()
    server = ParticipantServer("bank", coordinator=old.address)
    server.add(bank)
    async with server:
        await server.announced()
        async with in_process_coordinator(tmp_path, ledger_url=postgres_database, stop_grace_s=0.1) as new:
            await new.client.start(saga, Payment(), saga_id="s")
            await replaying.wait()
            await new.client.start(waiting("control", 4), Payment(), saga_id="control")

        await sweep(old)
        assert ("s",) not in ask(postgres_database, OWNED)

        answer.set()
        async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
            assert isinstance(await new.client.handle(saga, "s").wait(BOUND), Compensated)
            assert not (await new.client.get("s")).dead_letters


@pytest.mark.exhaustive
async def test_restored_saga_waits_for_a_current_node(old, postgres_database, tmp_path):
    saga = waiting("order", 3)
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        await new.client.start(saga, Payment(), saga_id="s")
    async with in_process_coordinator(tmp_path, ledger_url=postgres_database, start_held=True) as new:
        await old.start()
        async with SagaClient(old.address) as client:
            await client.start(waiting("control", 4), Payment(), saga_id="control")
        await sweep(old)
        assert (await new.client.get("s")).failure.reason == ""
        await OperatorServiceStub(new.channel).ReleaseHold(ReleaseHoldRequest(scope=Hold.SCOPE_EVERYTHING))
        assert (await new.client.handle(saga, "s").wait(BOUND)).unproven


@dataclass
class Reply:
    accepted: bool | None = None


def sagas_with_timers(delay_s):
    delay = timedelta(seconds=delay_s)
    sagas = [Saga(f"{name}_{delay_s:g}", input=Payment) for name in ("sleeps", "first", "continues")]
    sagas[0].sleep("pause", delay)
    sagas[1].wait_for_first("reply", Reply, timeout=delay, best_effort=True)
    sagas[2].wait_for("reply", Reply, timeout=delay, on_timeout="continue")
    return sagas


def are_running(url, sagas):
    running = ask(url, "SELECT id FROM saga WHERE state = 'RUNNING'")
    return all((saga.name,) in running for saga in sagas)


@pytest.mark.exhaustive
async def test_older_node_neither_starts_nor_runs_a_sleep_or_a_new_wait(old, postgres_database, tmp_path):
    await old.start()
    for delay_s in GROWING_TIMEOUTS_S[1:]:  # The new node must stop before the timers fire.
        sagas = sagas_with_timers(delay_s)
        control_id = f"control_{delay_s:g}"
        async with in_process_coordinator(tmp_path, ledger_url=postgres_database, stop_grace_s=0.1) as new:
            for saga in sagas:
                await new.client.start(saga, Payment(), saga_id=saga.name)
            await new.client.start(waiting("control", delay_s + 2), Payment(), saga_id=control_id)
        if are_running(postgres_database, sagas):
            break

    async with SagaClient(old.address) as client:
        for saga in sagas:
            with pytest.raises(CoordinatorError, match="use a newer coordinator"):
                await client.start(saga, Payment())
            with pytest.raises(CoordinatorError, match="can't be compiled"):
                await client.start(saga.name, Payment())

    await sweep(old, control_id)
    assert are_running(postgres_database, sagas)

    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        for saga in sagas:
            await new.client.handle(saga, saga.name).result(BOUND)
            assert not (await new.client.get(saga.name)).dead_letters


@dataclass
class Capped:
    amount: int

    def __post_init__(self):
        self.amount = min(self.amount, 100)


@pytest.mark.exhaustive
@pytest.mark.parametrize("later_release", ["release_0_1_0_second", "release_0_2_0"], indirect=True)
async def test_older_node_neither_starts_signals_nor_runs_a_built_saga(later_release, postgres_database, tmp_path):
    await asyncio.to_thread(upgrade, postgres_database)
    old = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, PYTHONPATH=python_path(later_release))
    saga = Saga("built", input=Capped, built_by=Service("test.Builder"), timeout=timedelta(seconds=2))
    saga.wait_for("reply", Capped)
    await old.start()

    try:
        async with in_process_coordinator(tmp_path, ledger_url=postgres_database, stop_grace_s=0.1) as new:
            await new.client.start(saga, Capped(1), saga_id="s")
            await new.client.start(waiting("control", 4), Payment(), saga_id="control")

        async with SagaClient(old.address) as client:
            with pytest.raises(CoordinatorError, match="use a newer coordinator"):
                await client.start(saga, Capped(1))
            with pytest.raises(CoordinatorError, match="can't be compiled"):
                await client.start(saga.name, saga.input_type(amount=5000))

            with pytest.raises(CoordinatorError):
                await client.signal("s", "reply", saga.input_type(amount=5000))

        await sweep(old)
    finally:
        await old.kill()

    async with in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
        assert isinstance(await new.client.handle(saga, "s").wait(BOUND), Compensated)
        assert not (await new.client.get("s")).dead_letters


async def test_older_node_takes_an_action_that_was_refused_midway_for_unknown(release_0_2_0, tmp_path):
    """S4, S6: it ignores `amends-retry: no`, and must not take the reason beside it for a rejection."""
    api = httpx.MockTransport(lambda request: httpx.Response(402 if request.url.path == "/charges" else 200))
    shop = Service("test.Midway", barrier=False, ignore_database_writes=True)
    calls = []

    @shop.step
    async def charge(_: Payment) -> None:
        calls.append((current_step().saga_id, "charge"))
        async with httpx.AsyncClient(transport=api, base_url="http://127.0.0.1") as client:
            await send(client, "POST", "/orders", name="order")
            await send(client, "POST", "/charges", name="charge", rejected={402: "DECLINED"})

    @charge.compensate
    async def cancel(_: Payment, __: None) -> None:
        calls.append((current_step().saga_id, "cancel"))

    step = Saga("step", input=Payment)
    pivot = Saga("pivot", input=Payment)
    twice = Retry(maximum_attempts=2)
    step.step("charge", charge(step.input), retry=twice)
    pivot.pivot("charge", charge(pivot.input), retry=twice)
    old = coordinator(tmp_path, PYTHONPATH=python_path(release_0_2_0))

    await old.start()
    try:
        server = ParticipantServer("shop", coordinator=old.address)
        server.add(shop)

        async with server, SagaClient(old.address) as client:
            await server.announced()
            undone, _ = [await client.start(saga, Payment(), saga_id=saga.name) for saga in (step, pivot)]
            end = await undone.wait(BOUND)
            async with asyncio.timeout(BOUND.total_seconds()):
                while not (parked := await client.get("pivot")).dead_letters:
                    await pause()
    finally:
        await old.kill()

    assert isinstance(end, Compensated)
    assert end.reason == "OUTCOME_UNKNOWN"
    assert end.unproven
    assert [call for saga_id, call in calls if saga_id == "step"] == ["charge", "charge", "cancel"]

    (letter,) = parked.dead_letters
    assert parked.state == parked.STATE_RUNNING
    assert letter.reason == letter.REASON_OUTCOME_UNKNOWN
    assert "DECLINED" in letter.last_error


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", ["old", "new"])
async def test_pinned_version_runs_on_both_nodes(release_0_2_0, postgres_database, tmp_path, first):
    """Only a current node fills in `maximum_requested_delay`, which is part of a definition's version."""
    shop = Service("test.Pinned")

    @shop.step
    async def charge(payment: Payment) -> Payment:
        return payment

    saga = Saga("pinned", input=Payment)
    saga.pivot("charge", charge(saga.input))

    async def run(address, saga_id, version=""):
        async with SagaClient(address) as client, grpc.aio.insecure_channel(address) as channel:
            if version:
                request = StartSagaRequest(saga_id=saga_id, definition_name=saga.name, definition_version=version)
                request.input.CopyFrom(pack(saga.input_type(), "input"))
                await SagaServiceStub(channel).StartSaga(request)
            await (await client.start(saga, Payment(), saga_id=saga_id)).result(BOUND)
            return (await client.get(saga_id)).definition_version

    async def limit_s(address, version):
        async with grpc.aio.insecure_channel(address) as channel:
            request = GetSagaDefinitionRequest(name=saga.name, version=version)
            found = await SagaServiceStub(channel).GetSagaDefinition(request)
        return found.definition.steps[0].action.retry.maximum_requested_delay.seconds

    await asyncio.to_thread(upgrade, postgres_database)
    old = coordinator(tmp_path, AMENDS_LEDGER_URL=postgres_database, PYTHONPATH=python_path(release_0_2_0))
    await old.start()

    try:
        server = ParticipantServer("shop", coordinator=old.address)
        server.add(shop)

        async with server, in_process_coordinator(tmp_path, ledger_url=postgres_database) as new:
            await server.announced()
            pinned = await run({"old": old, "new": new}[first].address, "first")
            assert [await run(old.address, "old", pinned), await run(new.address, "new", pinned)] == [pinned] * 2

            registered = await run(new.address, "registered")
            assert (registered == pinned) == (first == "new")

            limits_s = [await limit_s(new.address, version) for version in (pinned, registered)]
            assert limits_s == [3_600 if first == "new" else 0, 3_600]
    finally:
        await old.kill()


@pytest.mark.exhaustive
async def test_only_a_current_node_lists_the_family_that_a_released_node_stored(release_0_3_0, ledger_url, tmp_path):
    child = Saga("child", input=Payment)
    parent = Saga("parent", input=Payment)
    child.sleep("pause", timedelta(milliseconds=1))
    parent.read_only("go", child(parent.input))

    await migrate(ledger_url, python_path(release_0_3_0))
    old = coordinator(tmp_path, AMENDS_LEDGER_URL=ledger_url, PYTHONPATH=python_path(release_0_3_0))
    await old.start()
    try:
        async with SagaClient(old.address) as client:
            await client.run(parent, Payment(), saga_id="p")
            for filters in ({"parent": "p"}, {"without_parent": True}):
                with pytest.raises(NotYetError, match="too old to filter"):
                    await anext(client.list(**filters))
    finally:
        await old.stop()

    await asyncio.to_thread(upgrade, ledger_url)
    async with in_process_coordinator(tmp_path, ledger_url=ledger_url) as new:
        assert [saga.saga_id async for saga in new.client.list(parent="p")] == ["p~go"]
        assert [saga.saga_id async for saga in new.client.list(without_parent=True)] == ["p"]


@pytest.mark.exhaustive
async def test_failures_that_a_released_node_stored_can_be_filtered(release_0_5_0, tmp_path):
    """The released node ignores the filters. A list refuses its page, but a rerun filters in the client."""
    ledger_url = f"sqlite:///{tmp_path / 'ledger.db'}"
    late = Saga("late", input=Payment, timeout=timedelta(milliseconds=200))
    late.read_only("ask", unserved(late.input))
    parent = Saga("parent", input=Payment)
    parent.read_only("go", late(parent.input))

    await migrate(ledger_url, python_path(release_0_5_0))
    old = coordinator(tmp_path, AMENDS_LEDGER_URL=ledger_url, PYTHONPATH=python_path(release_0_5_0))
    await old.start()
    try:
        async with SagaClient(old.address) as client:
            for saga in (late, parent):
                await (await client.start(saga, Payment(), saga_id=saga.name)).wait()
            for filters in ({"given_up": True}, {"failure_step": "go"}, {"failure_reason": "DECLINED"}):
                with pytest.raises(NotYetError, match="too old to filter"):
                    await anext(client.list(**filters))

        words = ["saga", "rerun", "--failure-step", "go", "--dry-run", "--reason", "r", "--coordinator", old.address]
        result = await asyncio.to_thread(CliRunner().invoke, app, words)
        assert "1 of parent, TIMED_OUT at go" in result.output
        assert "of late" not in result.output
    finally:
        await old.stop()

    await asyncio.to_thread(upgrade, ledger_url)
    async with in_process_coordinator(tmp_path, ledger_url=ledger_url) as new:
        assert {saga.saga_id async for saga in new.client.list(given_up=True)} == {"late", "parent", "parent~go"}

"""Registration survives any start order and coordinator restarts."""

import asyncio
import logging
from contextlib import AsyncExitStack
from datetime import timedelta

import grpc
import pytest

from amends import DescriptorConflictError, ParticipantServer
from tests.support.participant.calls import SERVICE, Inventory
from tests.support.participant.registry import CONFLICT, Registry, serving_registry
from tests.support.processes import free_port
from tests.support.scenarios.frames import RawResponse, raw_response_server
from tests.support.waiting import eventually


def inventory(registry_port: int, *, capacity: int = 0, advertise: str | None = None) -> ParticipantServer:
    coordinator = f"127.0.0.1:{registry_port}"
    server = ParticipantServer("inventory", coordinator=coordinator, capacity=capacity, advertise=advertise)
    server.add(Inventory())
    return server


async def test_ok_without_a_response_is_retried(caplog: pytest.LogCaptureFixture) -> None:
    async with AsyncExitStack() as stack:
        async with raw_response_server(RawResponse(trailers=((b"grpc-status", b"0"),))) as address:
            port = int(address.rpartition(":")[2])
            server = await stack.enter_async_context(inventory(port))
            await eventually(lambda: "the response is missing; retrying" in caplog.text, what="the first attempt")
        async with serving_registry(registry := Registry(), port=port):
            await server.announced()
            assert (await registry.next_registered()).name == "inventory"


@pytest.mark.invariant("L1")
async def test_registers_services_and_deregisters_on_stop() -> None:
    registry = Registry()
    async with serving_registry(registry) as port:
        async with inventory(port, capacity=7) as server:
            announced = await registry.next_registered()
            instance = announced.instance
            assert announced.name == "inventory"
            assert list(announced.services) == [SERVICE]
            assert instance.instance_id == server.instance_id
            assert instance.address == f"127.0.0.1:{server.port}"
            assert instance.capacity == 7

            names = [file.name for file in announced.descriptors.file]
            assert names[-2:] == ["amends/v1/annotations.proto", "shop/inventory/v1/inventory.proto"]
            assert registry.deregistered.empty()

        gone = await registry.next_deregistered()
        assert gone.name == "inventory"
        assert gone.instance_id == instance.instance_id
        assert instance.instance_id.endswith(".checked")


@pytest.mark.invariant("L1")
async def test_every_start_is_a_new_instance() -> None:
    registry = Registry()
    async with serving_registry(registry) as port:
        server = inventory(port)
        seen: list[str] = []
        for _ in range(2):
            async with server:
                seen.append((await registry.next_registered()).instance.instance_id)
            assert (await registry.next_deregistered()).instance_id == seen[-1]
        assert len(set(seen)) == 2


@pytest.mark.parametrize(
    ("advertise", "told"), [("payments.example", "payments.example:{}"), ("10.0.0.7:99", "10.0.0.7:99")]
)
@pytest.mark.invariant("L1")
async def test_the_advertised_address_is_announced(advertise: str, told: str) -> None:
    registry = Registry()
    async with serving_registry(registry) as port, inventory(port, advertise=advertise) as server:
        assert (await registry.next_registered()).instance.address == told.format(server.port) == server.address


@pytest.mark.invariant("L1")
async def test_renews_after_a_third_of_the_lease() -> None:
    registry = Registry(lease=timedelta(milliseconds=300))
    async with serving_registry(registry) as port, inventory(port):
        first = await registry.next_registered()
        begin = asyncio.get_running_loop().time()
        renewals = [await registry.next_registered() for _ in range(3)]
        took_s = asyncio.get_running_loop().time() - begin
    assert {renewal.instance.instance_id for renewal in renewals} == {first.instance.instance_id}
    assert took_s >= 0.25


async def test_registers_with_a_coordinator_that_starts_later(caplog: pytest.LogCaptureFixture) -> None:
    """L1: the failure is logged once, not per attempt."""
    port = free_port()
    registry = Registry()

    with caplog.at_level(logging.INFO, "amends.participant"):
        async with inventory(port) as server:
            await eventually(lambda: "is not announced" in caplog.text, what="a line that says so")
            async with serving_registry(registry, port=port), asyncio.timeout(10):
                await server.announced()
                await registry.next_registered()

    lines = [record.getMessage() for record in caplog.records if "announced" in record.getMessage()]
    assert len(lines) == 2
    assert "is not announced" in lines[0]
    assert "is announced to" in lines[1]


@pytest.mark.invariant("L1")
async def test_lost_connection_triggers_early_renewal(caplog: pytest.LogCaptureFixture) -> None:
    before = Registry()
    after = Registry()

    with caplog.at_level(logging.INFO, "amends.participant"):
        async with serving_registry(before) as port:
            server = inventory(port)
            await server.start()
            announced = await before.next_registered()

        async with serving_registry(after, port=port):
            again = await after.next_registered()
            await server.stop()
            assert (await after.next_deregistered()).instance_id == announced.instance.instance_id

    assert again == announced
    assert len([record for record in caplog.records if "announced" in record.getMessage()]) <= 3


@pytest.mark.parametrize("was_announced", [False, True])
async def test_closed_connection_suggests_tls_only_before_plaintext_has_worked(
    caplog: pytest.LogCaptureFixture, was_announced: bool
) -> None:
    """A killed coordinator, or a proxy in front of it, closes a connection that it has accepted."""
    port = free_port()

    async with AsyncExitStack() as stack:
        server = inventory(port)
        if was_announced:
            async with serving_registry(Registry(), port=port):
                await stack.enter_async_context(server)
                await server.announced()

        closing = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port)
        await stack.enter_async_context(closing)
        if not was_announced:
            await stack.enter_async_context(server)
        await eventually(lambda: "is not announced" in caplog.text, what="the failure is logged")

    assert ("requires TLS" in caplog.text) != was_announced


@pytest.mark.invariant("L2")
async def test_failed_registration_is_retried() -> None:
    registry = Registry()
    registry.refusal = (grpc.StatusCode.UNAVAILABLE, "the ledger is away", "LEDGER_UNAVAILABLE")
    async with serving_registry(registry) as port, inventory(port) as server:
        for _ in range(3):
            await registry.next_registered()
        registry.refusal = None
        async with asyncio.timeout(10):
            await server.announced()


class SlowRegistry(Registry):
    """Finishes a registration only if its deadline is over a second away."""

    async def RegisterParticipant(self, request, context):
        if context.time_remaining() < 1:
            await asyncio.Event().wait()
        return await super().RegisterParticipant(request, context)


@pytest.mark.slow
async def test_registration_gets_the_time_that_a_slow_node_needs(monkeypatch) -> None:
    monkeypatch.setattr("amends.participant.registration.CALL_TIMEOUT_S", 0.2)
    async with serving_registry(registry := SlowRegistry()) as port, inventory(port):
        assert (await registry.next_registered()).name == "inventory"


@pytest.mark.invariant("L2")
async def test_a_descriptor_conflict_ends_serving() -> None:
    registry = Registry()
    registry.refusal = CONFLICT
    async with serving_registry(registry) as port, asyncio.timeout(10):
        with pytest.raises(DescriptorConflictError, match=r"shop\.inventory\.v1\.ReserveRequest differs"):
            await inventory(port).serve()
        async with inventory(port) as server:
            with pytest.raises(DescriptorConflictError, match="rename the package"):
                await server.announced()

"""The signal keys, kept signals, closes and lost signals that a release has stored keep their meaning."""

import asyncio

import pytest

from amends import SignalNotExpectedError
from amends.v1 import operator_service_pb2 as pb
from amends.v1.operator_service_pb2_grpc import OperatorServiceStub
from tests.support.release import call_under, releases_since
from tests.support.scenarios.coordinator import in_process_coordinator
from tests.system.compatibility.keyed_parcels import (
    BOUND_S,
    address,
    begin,
    carrier,
    delivered,
    letter,
    parcel,
    send_scans,
)
from tests.system.compatibility.workers import serving

pytestmark = [pytest.mark.compatibility, pytest.mark.timeout(300)]

each_release = pytest.mark.parametrize("release", releases_since("0.13.0"))


async def kept_signals(node):
    return (await OperatorServiceStub(node.channel).ListKeptSignals(pb.ListKeptSignalsRequest())).kept_signals


async def assert_keys_route_their_signals(node):
    """Each sender first repeats a signal that the release has stored, as it would after a lost reply."""
    client = node.client
    assert len(await kept_signals(node)) == 2
    assert [saga.activity async for saga in client.list(key="TRK-held")] == ["waiting for scan (key TRK-held)"]

    await send_scans(client, "TRK-held", "Oslo", "Riga", "Lyon")
    assert await client.handle(parcel, "holder").result() == ["Oslo", "Riga", "Lyon"]

    await send_scans(client, "TRK-kept", "Bern", "Graz")
    assert (await client.run(parcel("TRK-kept"))).output == ["Rome", "Bern", "Graz"]

    with pytest.raises(SignalNotExpectedError):
        await send_scans(client, "TRK-ended", "Riga")
    assert not await kept_signals(node)


@each_release
async def test_held_keys_and_kept_signals_reach_their_sagas(release, ledger_url, restore, upgraded_node):
    restore(release, "signals", ledger_url)

    async with upgraded_node(ledger_url) as node, serving("carrier", node.address, carrier), asyncio.timeout(BOUND_S):
        await assert_keys_route_their_signals(node)


@each_release
async def test_keys_of_an_encrypted_ledger_reach_their_sagas(release, restore, upgraded_node):
    url = restore(release, "encrypted_signals")

    async with (
        upgraded_node(url, encryption_key_file="ledger.keys") as node,
        serving("carrier", node.address, carrier),
        asyncio.timeout(BOUND_S),
    ):
        await assert_keys_route_their_signals(node)


@each_release
async def test_closed_signal_stays_closed_and_untaken_ones_are_lost(release, ledger_url, restore, upgraded_node):
    restore(release, "signals", ledger_url)

    async with upgraded_node(ledger_url) as node, serving("carrier", node.address, carrier), asyncio.timeout(BOUND_S):
        client = node.client
        with pytest.raises(SignalNotExpectedError):
            await client.signal("closed", address, "Paris", event_id="moved")

        for saga_id in ("closed", "untaken"):
            await client.signal(saga_id, delivered)
            assert await client.handle(letter, saga_id).result() == "delivered"

        assert {saga.saga_id async for saga in client.list() if saga.signal_lost} == {"lost", "untaken"}
        assert {saga.saga_id async for saga in client.list(unchecked=True)} == {"lost", "untaken"}


async def test_worker_of_the_previous_release_claims_its_keys(previous_release, tmp_path):
    async with in_process_coordinator(tmp_path) as node:
        await call_under(previous_release, begin, node.address)

        async with serving("carrier", node.address, carrier), asyncio.timeout(BOUND_S):
            await assert_keys_route_their_signals(node)

"""No connection to a participant carries more than 100 streams. The servers here would queue any more."""

import asyncio

import grpc
import pytest

from amends.participant import server as participant_server
from amends_coordinator.calls import channels
from amends_coordinator.calls.call_stream import MAX_STREAMS, CallStream
from amends_coordinator.calls.channels import CALLS_PER_CHANNEL, PING, READY
from amends_coordinator.calls.tls import Secrets
from amends_coordinator.core.model.states import Outcome
from amends_coordinator.ports.connections import StaticConnection, TlsOptions
from tests.coordinator.calls.streams import sku, streaming
from tests.support.participant.attempts import caller_of
from tests.support.participant.desk import BlockingServer, Directory, calls, listening, request
from tests.support.participant.transports import frames
from tests.support.scenarios.certificates import HOST, Authority
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["frames"]


async def burst(caller, desk, count):
    """Have this many calls in flight at once, and let them succeed."""
    desk.gate.clear()
    made = calls(caller, *(request(f"s{number}") for number in range(count)))
    await eventually(lambda: desk.at_once == count, what="every call is in flight")
    desk.gate.set()
    assert {answer.outcome for answer in await asyncio.gather(*made)} == {Outcome.SUCCEEDED}


def channels_of(caller):
    (connection,) = caller.adapter._channels._connections.values()
    return list(connection.call_counts)


@pytest.mark.parametrize("kind", ["registered", "static", "static with TLS"])
async def test_burst_spreads_over_connections(kind, tmp_path):
    directory = Directory()
    credentials = None
    tls = None
    if kind == "static with TLS":
        certificate, key = Authority(tmp_path).issue("desk")
        credentials = grpc.ssl_server_credentials([(key.read_bytes(), certificate.read_bytes())])
        tls = TlsOptions(ca_file="ca.pem", server_name=HOST)

    async with (
        listening(BlockingServer(), credentials) as desk,
        caller_of(directory, secrets=Secrets(str(tmp_path))) as caller,
    ):
        directory.add(
            "1",
            desk.address,
            connection=None if kind == "registered" else StaticConnection(target=desk.address, tls=tls),
        )

        await burst(caller, desk, 150)

        assert max(desk.peers.values()) <= CALLS_PER_CHANNEL
        assert len(channels_of(caller)) <= 5


async def test_light_load_uses_one_channel():
    directory = Directory()
    async with listening(BlockingServer()) as desk, caller_of(directory) as caller:
        directory.add("1", desk.address)
        await burst(caller, desk, CALLS_PER_CHANNEL // 2)
        assert len(channels_of(caller)) == 1


async def test_call_streams_and_pings_fit_beside_unary_calls(frames, monkeypatch):
    options = [*participant_server.SERVER_OPTIONS, ("grpc.max_concurrent_streams", 100)]
    monkeypatch.setattr(participant_server, "SERVER_OPTIONS", options)
    used = set()
    stream_call = CallStream.call
    opened = []
    open_channel = grpc.aio.insecure_channel

    def recording(target, *rest, **named):
        opened.append((target, open_channel(target, *rest, **named)))
        return opened[-1][1]

    monkeypatch.setattr(grpc.aio, "insecure_channel", recording)
    async with streaming(frames) as (call, handler, server):
        first = next(channel for target, channel in opened if target == server.address)
        names = {f"hold-unary-{number}" for number in range(130)}
        made = [asyncio.create_task(call(**sku(name), attempt=2)) for name in names]

        await eventually(lambda: names <= set(handler.started), what="unary calls fill the first channel")
        monkeypatch.setattr(CallStream, "needs_successor", lambda *_: True)
        monkeypatch.setattr(CallStream, "call", lambda self, *rest: used.add(self) or stream_call(self, *rest))
        while len(used) < MAX_STREAMS:  # each held call keeps its stream open
            assert len(made) < 400, "a stream does not open"
            made.append(asyncio.create_task(call(**sku(name := f"hold-{len(made)}"))))
            await handler.reached(name)

        assert await first.unary_unary(PING)(b"", timeout=20).code() is grpc.StatusCode.UNIMPLEMENTED
        handler.release.set()
        assert {answer.outcome for answer in await asyncio.gather(*made)} == {Outcome.SUCCEEDED}


async def test_idle_spares_disconnect_and_serve_the_next_burst(monkeypatch):
    """The last spare has connected in advance, and has carried no call."""
    monkeypatch.setattr(channels, "SPARE_OPTIONS", [(name, 1_000) for name, _ in channels.SPARE_OPTIONS])
    directory = Directory()

    async with listening(BlockingServer()) as desk, caller_of(directory) as caller:
        directory.add("1", desk.address)
        await burst(caller, desk, 110)
        first, *spares = channels_of(caller)
        idle = [grpc.ChannelConnectivity.IDLE] * len(spares)
        await eventually(lambda: [each.get_state() for each in spares] == idle, what="the spares are idle", bound_s=15)

        assert first.get_state() == READY
        assert len(spares) >= 2
        await burst(caller, desk, 110)


async def test_slot_on_a_disconnected_spare_sends_nothing_there(monkeypatch):
    """S4: behind a load balancer, a spare can fail while the first channel stays ready."""
    monkeypatch.setattr(channels, "CALLS_PER_CHANNEL", 2)
    directory = Directory()
    call = request("s")

    async with listening(BlockingServer()) as desk, caller_of(directory) as caller:
        directory.add("1", desk.address)
        await burst(caller, desk, 1)
        *others, on_spare = [await caller.slot(call) for _ in range(3)]
        for slot in others:
            slot.release()
        (connection,) = caller.adapter._channels._connections.values()
        assert on_spare.channel is not connection.channel

        monkeypatch.setattr(on_spare.channel, "get_state", lambda **_: channels.FAILED)
        assert (await caller.attempt(call, on_spare)).outcome is Outcome.SUCCEEDED
        assert len(desk.peers) == 1

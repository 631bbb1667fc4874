"""An LRU cache of channels to participants, one per address.

A static participant has one channel per connection configuration. A change of certificates opens new channels,
and calls in flight finish on the old one.
"""

from __future__ import annotations

import asyncio
import ipaddress
import math
import time
from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

import grpc.aio

from amends._shared.tls.errors import tls_cause
from amends_coordinator.calls.backpressure import Backpressure, Ramp
from amends_coordinator.calls.call_stream import CallStreams
from amends_coordinator.calls.tls import Credentials, SecretError, Secrets, open_channel, read_credentials

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence

    from amends._shared.tls.files import TlsMaterial, WatchedFiles
    from amends_coordinator.ports.connections import StaticConnection
    from amends_coordinator.ports.ledger import InstanceRow

MAX_CHANNELS = 1_000
FRAMING_BYTES = 64 << 10
DIAGNOSIS_TTL_S = 1.0
PING_TIMEOUT_S = 2.0
HEALTH_CHECK = "/grpc.health.v1.Health/Check"
READY = grpc.ChannelConnectivity.READY

TRAILERS_LIMIT_BYTES = 1 << 20
"""Above its default of 8 KiB gRPC drops replies at random, which would turn a long rejection into an unknown outcome.
"""


@dataclass(slots=True)
class Connection:
    """A channel and the extra headers for its calls. The headers may contain a token."""

    channel: grpc.aio.Channel
    streams: CallStreams
    metadata: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    backpressure: Backpressure = field(default_factory=Backpressure)
    ramp: Ramp = field(init=False)
    reply_count: int = 0
    _connect_error: str = ""
    _diagnosed_s: float = -math.inf

    def __post_init__(self) -> None:
        self.ramp = Ramp(partial(self._check_health, PING_TIMEOUT_S))

    async def _check_health(self, timeout_s: float) -> str:
        """Return the text of the check's error, or "" if it has none."""
        check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self.channel.unary_unary(HEALTH_CHECK)
        try:
            await check(b"", timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            return error.details() or ""
        return ""

    async def connect_error(self) -> str:
        """Return gRPC's text for the last failed connection attempt, if any.

        gRPC tells it only to a call. A health check on a failed channel ends at once, without being sent.
        """
        if self.channel.get_state() is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            return ""
        if time.monotonic() - self._diagnosed_s >= DIAGNOSIS_TTL_S:
            self._connect_error, self._diagnosed_s = await self._check_health(DIAGNOSIS_TTL_S), time.monotonic()
        return self._connect_error

    async def close(self) -> None:
        """Close the channel and cancel its calls."""
        if self.ramp.pinging is not None:
            self.ramp.pinging.cancel()
        await self.streams.close()
        await self.channel.close()


def _is_loopback(target: str) -> bool:
    host = target.rpartition("/")[2].removeprefix("dns:").rpartition(":")[0].strip("[]").rstrip(".").lower()
    try:
        address = ipaddress.ip_address(host.removeprefix("::ffff:"))
    except ValueError:
        return host.rpartition(".")[2] == "localhost"
    return address.is_loopback or address.is_unspecified


def channel_options(target: str, payload_limit_bytes: int) -> list[tuple[str, str | int]]:
    """Return the gRPC options for a channel to the participant at `target`."""
    return [
        # The coordinator owns retries, so a retry policy from DNS is ignored. Transparent retries stay on: they resend
        # only calls that the server never processed, as after a GOAWAY, and only if the request fits the buffer.
        ("grpc.service_config_disable_resolution", 1),
        ("grpc.per_rpc_retry_buffer_size", 2**31 - 1),
        # gRPC applies http_proxy even to loopback, which a proxy on another host cannot reach.
        ("grpc.enable_http_proxy", int(not _is_loopback(target))),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # Despite its name, this is the connect timeout. It must cover a TLS handshake with a distant server.
        ("grpc.min_reconnect_backoff_ms", 5_000),
        ("grpc.max_reconnect_backoff_ms", 2_000),
        # These two set TCP_USER_TIMEOUT, which drops a connection after 10 s without an acknowledgement (a dead host,
        # an expired NAT entry). Pings are effectively off, because some servers reject frequent ones.
        ("grpc.keepalive_time_ms", 3_600_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        ("grpc.max_send_message_length", -1),  # The engine limits requests; a compensation may combine payloads.
        ("grpc.max_receive_message_length", payload_limit_bytes + FRAMING_BYTES),
        ("grpc.max_metadata_size", TRAILERS_LIMIT_BYTES),
        ("grpc.absolute_max_metadata_size", TRAILERS_LIMIT_BYTES),
    ]


class Channels:
    """Opens and caches channels to participant instances.

    Args:
        payload_limit_bytes: the maximum message size.
        connect_gate_s: how long a call waits for a ready channel before it counts as not sent.
        secrets: certificates and tokens for static participants.
        tls: certificates for self-registering participants. None means plaintext.
    """

    def __init__(
        self,
        *,
        payload_limit_bytes: int,
        connect_gate_s: float,
        secrets: Secrets,
        tls: WatchedFiles[TlsMaterial] | None = None,
    ) -> None:
        self._limit_bytes = payload_limit_bytes
        self._gate_s = connect_gate_s
        self._secrets, self._tls = secrets, tls
        self._connections: OrderedDict[Hashable, Connection] = OrderedDict()
        self._closing: set[asyncio.Task[None]] = set()

    def ready_now(self, instances: Sequence[InstanceRow]) -> Connection | None:
        """Return the first ready connection to these instances. Idle ones before it start connecting."""
        return next((ready for instance in instances if (ready := self.ready_to(instance)) is not None), None)

    def ready_to(self, instance: InstanceRow) -> Connection | None:
        """Return the connection to an instance if it is ready. An idle one starts connecting."""
        connection = self._connection(instance)
        return connection if connection and connection.channel.get_state(try_to_connect=True) is READY else None

    async def ready(self, instances: Sequence[InstanceRow]) -> Connection | None:
        """Return the first connection that becomes ready within `connect_gate_s`, or None."""
        connections = [found for instance in instances if (found := self._connection(instance)) is not None]
        return await self._first_ready(connections) if connections else None

    def secret_error(self, instances: Sequence[InstanceRow]) -> str:
        """Describe the first missing or invalid secret of these instances, or return an empty string."""
        for instance in instances:
            if instance.connection is not None:
                try:
                    self._to_static(instance.connection)
                except SecretError as error:
                    return f"participant {instance.participant} can't be reached: {error}"
        return ""

    async def tls_error(self, instances: Sequence[InstanceRow]) -> str:
        """Describe the first TLS fault among the connections to these instances, or return an empty string."""
        for instance in instances:
            if (connection := self._connection(instance)) is not None:
                secure = (self._tls if instance.connection is None else instance.connection.tls) is not None
                if cause := tls_cause(await connection.connect_error(), secure=secure):
                    return cause if len(instances) == 1 else f"at {instance.address}, {cause}"
        return ""

    async def close(self) -> None:
        """Close all channels and cancel their calls."""
        connections = tuple(self._connections.values())
        self._connections.clear()
        await asyncio.gather(*(connection.close() for connection in connections), *self._closing)

    def _connection(self, instance: InstanceRow) -> Connection | None:
        """Return the connection to an instance, or None if it needs an unavailable secret."""
        if instance.connection is not None:
            try:
                return self._to_static(instance.connection)
            except SecretError:
                return None
        tls = None if self._tls is None else self._tls.get()
        key = instance.address if tls is None else (instance.address, tls)
        if key in self._connections:
            self._connections.move_to_end(key)
            return self._connections[key]
        options = channel_options(instance.address, self._limit_bytes)
        if tls is None:
            return self._add(key, grpc.aio.insecure_channel(instance.address, options=options))
        return self._add(key, grpc.aio.secure_channel(instance.address, tls.for_channel(), options=options))

    def _to_static(self, config: StaticConnection) -> Connection:
        found: Credentials = read_credentials(config, self._secrets)
        key = (config, found.files)
        connection = self._connections.get(key)
        if connection is None:
            connection = self._add(key, open_channel(config, found, channel_options(config.target, self._limit_bytes)))
        else:
            self._connections.move_to_end(key)
        connection.metadata = found.metadata
        return connection

    def _add(self, key: Hashable, channel: grpc.aio.Channel) -> Connection:
        streams = CallStreams(channel, receive_limit_bytes=self._limit_bytes + FRAMING_BYTES)
        connection = self._connections[key] = Connection(channel, streams)
        self._close_oldest()
        return connection

    def _close_oldest(self) -> None:
        """Bound the cache, so that channels to former addresses do not accumulate.

        A channel with calls stays. Otherwise a participant with many addresses could cancel the calls of the others.
        """
        if len(self._connections) <= MAX_CHANNELS:
            return
        older = islice(self._connections.items(), len(self._connections) - 1)
        if idle := next(((key, each) for key, each in older if not any(each.backpressure.in_flight.values())), None):
            oldest = self._connections.pop(idle[0])
            task = asyncio.create_task(oldest.close(), name="close the least recently used channel")
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def _first_ready(self, connections: Sequence[Connection]) -> Connection | None:
        waits = {asyncio.ensure_future(connection.channel.channel_ready()): connection for connection in connections}
        try:
            done, _ = await asyncio.wait(waits, timeout=self._gate_s, return_when=asyncio.FIRST_COMPLETED)
            return next((waits[wait] for wait in done if wait.exception() is None), None)
        finally:
            for wait in waits:
                wait.cancel()
            # A cancellation here belongs to the call and must propagate.
            await asyncio.gather(*waits, return_exceptions=True)

"""A channel that moves to another coordinator node when the current one fails.

gRPC's own failover needs a broken connection, and cannot combine several host names. A node that is draining, frozen
or cut off from the ledger keeps its connections. So callers report such a node, and this channel reconnects: to the
next address of a list, or to a random address of a DNS name. It uses one node at a time, because a saga is cheapest
to drive at the node that started it.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast
from weakref import WeakSet

import grpc

from amends._connection.channel import ChannelOptions, is_local, split_target
from amends._connection.poller import drain_wakeups

ROUND_INTERVAL_S = 1.0
"""The channel goes through its addresses at most once in this time, however many calls fail."""

_FAILOVER_OPTIONS = (
    ("grpc.service_config", json.dumps({"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": True}}]})),
    # With the shared pool, a new channel would reuse another channel's connection to the failed node.
    ("grpc.use_local_subchannel_pool", 1),
)


class FailoverChannel:
    """The part of `grpc.aio.Channel` that stubs use, over a replaceable connection that opens on demand.

    Attributes:
        spare_count: How many other nodes are worth trying. A remote address may lead to several, so it counts one.
        generation: Increases with each disconnect. Read it before a call, and pass it to `fail_over`.
    """

    def __init__(self, target: str, connect: Callable[[str, ChannelOptions], grpc.aio.Channel]) -> None:
        self._addresses = deque(split_target(target))
        random.shuffle(self._addresses)  # spreads clients over the nodes
        self.spare_count = target.count(",") or int(not is_local(target))
        self.generation = 0
        self._connect = connect
        self._channel: grpc.aio.Channel | None = None
        self._methods: dict[str, Callable[..., grpc.aio.Call]] = {}
        self._calls: WeakSet[grpc.aio.Call] = WeakSet()
        self._peak_call_count = 0
        self._switch_times_s = deque([-math.inf] * (self.spare_count + 1), maxlen=self.spare_count + 1)
        self._closed = False
        self.unary_unary = partial(self._method, "unary_unary")
        self.unary_stream = partial(self._method, "unary_stream")
        self.stream_stream = partial(self._method, "stream_stream")

    def for_stubs(self) -> grpc.aio.Channel:
        return cast("grpc.aio.Channel", self)

    def current(self) -> grpc.aio.Channel:
        """Return the channel to the current node."""
        if self._closed:
            raise grpc.aio.UsageError("the channel is closed")
        if self._channel is None:
            self._channel = self._connect(self._addresses[0], _FAILOVER_OPTIONS if self.spare_count else ())
        return self._channel

    async def fail_over(self, generation: int) -> None:
        """Leave the node at which a call failed, unless another call has already done so."""
        now_s = asyncio.get_running_loop().time()
        if self.spare_count and generation == self.generation and now_s >= self._switch_times_s[0] + ROUND_INTERVAL_S:
            self._switch_times_s.append(now_s)
            self._addresses.rotate(-1)
            await self.disconnect()

    async def disconnect(self) -> None:
        """Close the connection and cancel its calls. The next call reconnects."""
        channel, self._channel = self._channel, None
        self.generation += 1
        self._methods.clear()
        for call in list(self._calls):
            call.cancel()
        if channel is not None:
            await channel.close()

    async def close(self) -> None:
        self._closed, channel = True, self._channel
        await self.disconnect()
        if channel is not None:
            await drain_wakeups(self._peak_call_count)

    def _method(self, kind: str, path: str, **codecs: Any) -> Callable[..., grpc.aio.Call]:
        def invoke(*args: Any, **kwargs: Any) -> grpc.aio.Call:
            if path not in self._methods:
                self._methods[path] = getattr(self.current(), kind)(path, **codecs)
            call = self._methods[path](*args, **kwargs)
            self._calls.add(call)
            self._peak_call_count = max(self._peak_call_count, len(self._calls))
            return call

        return invoke

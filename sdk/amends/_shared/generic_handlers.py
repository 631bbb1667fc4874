"""Gets a servicer's handlers from generated code, without registering its methods with a server.

A `grpc.aio` server accepts calls for generic handlers in order, from one queue. Newer grpcio releases give each
registered method a queue of its own. The client's `SendWindow` and the coordinator's `Ramp` take the reply to a ping as
proof that earlier calls were accepted, so the methods must share the ping's queue. The client and released coordinators
ping with a health check, so the health service must be generic too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import grpc

Register = Callable[[object, object], None]
"""A generated `add_..._to_server` function."""


def generic_handlers(register: Register, servicer: object) -> list[grpc.ServiceRpcHandler]:
    """Return the handlers that `register` would add to a server."""
    recorder = _Recorder()
    register(servicer, recorder)
    return recorder.handlers


class _Recorder:
    """A stand-in server that captures the handlers which generated code registers."""

    def __init__(self) -> None:
        self.handlers: list[grpc.ServiceRpcHandler] = []

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.ServiceRpcHandler]) -> None:
        self.handlers.extend(handlers)

    def add_registered_method_handlers(self, service_name: str, handlers: Mapping[str, object]) -> None:
        """Ignore this second registration of the same handlers."""

"""The context that gRPC passes to each handler."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    import grpc

# Any: one wrapper serves the requests and responses of all methods.
Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"


def header_values(context: Context, name: str) -> list[str]:
    """Return the values of one key in a call's metadata."""
    return [str(value) for key, value in context.invocation_metadata() or () if key == name]

"""Turns a missing gRPC response into the error of a lost reply."""

from __future__ import annotations

from typing import TypeVar

import grpc

Response = TypeVar("Response")


def require_response(response: Response | None) -> Response:
    """Raise `AioRpcError` if a call has returned None. The request may have taken effect.

    grpcio returns None if the status is OK, but the message is missing or does not parse. A broken proxy can cause
    that, and so can a call with a very short deadline on a busy machine.
    """
    if response is None:
        details = "the status was OK, but the response is missing"
        raise grpc.aio.AioRpcError(grpc.StatusCode.INTERNAL, grpc.aio.Metadata(), grpc.aio.Metadata(), details)
    return response

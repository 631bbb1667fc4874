"""Decides from an exception and its causes whether another system may have done work whose reply was lost.

A function often raises one `PaymentError` for a decline and for a broken connection. Only the library's exception
behind it tells them apart. A refused connection, an unknown host and an untrusted certificate are no lost replies,
because nothing was sent.
"""

from __future__ import annotations

from collections.abc import Sequence
from http import HTTPStatus
from typing import Any

from amends._client.transport import NOT_CONNECTED
from amends._definition.step_declarations import LOST_REPLY_ERRORS
from amends._shared.optional_classes import is_any_of
from amends._shared.tracing import exception_message
from amends.participant.errors import OutcomeUnknownError, leaves_of

_SOCKET_ERRORS = (*LOST_REPLY_ERRORS, BrokenPipeError, ConnectionAbortedError)
_HTTPX_ERRORS = ("ReadError", "ReadTimeout", "WriteError", "WriteTimeout", "RemoteProtocolError", "DecodingError")
_LIBRARY_ERRORS = (
    *(f"{library}.{name}" for library in ("httpx", "httpx2") for name in _HTTPX_ERRORS),
    "aiohttp.ClientOSError",
    "aiohttp.ClientPayloadError",
    "aiohttp.ServerConnectionError",
    "aiohttp.http.HttpProcessingError",  # aiohttp reports a malformed response as a 400 with this cause.
    "asyncio.IncompleteReadError",
    "grpc.FutureTimeoutError",
    "http.client.BadStatusLine",
    "http.client.IncompleteRead",
    "http.client.LineTooLong",
    "ssl.SSLError",
    # The exceptions of requests and botocore have those of urllib3 as their causes.
    "urllib3.exceptions.DecodeError",
    "urllib3.exceptions.ProtocolError",
    "urllib3.exceptions.ReadTimeoutError",
    "requests.exceptions.RetryError",  # It does not say which statuses were retried.
)
_UNSENT_SUBCLASSES = ("aiohttp.ClientConnectorError", "ssl.SSLCertVerificationError")
_GATEWAY_STATUSES = (HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT)
_GRPC_CODES = ("CANCELLED", "DATA_LOSS", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN")


def exception_chain(error: BaseException) -> list[BaseException]:
    """Return an exception and then its causes, including the members of groups and those that `from None` hides."""
    chain = [error]
    for link in chain:
        for cause in (*leaves_of(link), link.__cause__, link.__context__):
            if cause is not None and all(cause is not known for known in chain):
                chain.append(cause)
    return chain


def follows_lost_reply(error: BaseException) -> bool:
    """Return whether an exception is a lost reply, or was caused by one."""
    chain = exception_chain(error)

    # The exception itself may be the application's `LockTimeout(TimeoutError)`, which does prove a refusal.
    if any(isinstance(cause, _SOCKET_ERRORS) for cause in chain[1:]):
        return True
    if any(map(_is_transport_error, chain)):
        return True

    # The status comes first, because a decline needs no readable body.
    if statuses := http_statuses(chain):
        return any(status in _GATEWAY_STATUSES for status in statuses)

    # A JSONDecodeError has no status. After a 402, `except ValueError: raise Declined(response.text)` has only met it
    # on the way. A wrapper of a truncated response names it with `from`, or quotes it.
    causes = [link.__cause__ for link in chain]
    reported = (link for link in chain if link in causes or exception_message(link) in exception_message(error))
    return any(is_any_of(link, "requests.JSONDecodeError") for link in reported)


def ambiguous_cause(error: BaseException) -> str | None:
    """Name a cause that is a refusal in some programs, and a lost reply in others."""
    chain = exception_chain(error)
    if statuses := http_statuses(chain):
        return f"HTTP status {max(statuses)}" if max(statuses) >= HTTPStatus.INTERNAL_SERVER_ERROR else None
    if "RESOURCE_EXHAUSTED" in map(_grpc_code, chain):  # A quota is spent, or the response was too large.
        return "gRPC status RESOURCE_EXHAUSTED"
    if any(is_any_of(link, "json.JSONDecodeError", "requests.JSONDecodeError") for link in chain):
        return "a JSONDecodeError"  # An argument is invalid, or a response was cut off.
    return None


def _is_transport_error(error: Any) -> bool:
    if is_any_of(error, "aiohttp.ContentTypeError"):  # A gateway may have replaced the body of a success.
        return bool(error.status < HTTPStatus.MULTIPLE_CHOICES)
    if is_any_of(error, *_LIBRARY_ERRORS):
        return not is_any_of(error, *_UNSENT_SUBCLASSES)
    if _grpc_code(error) == "UNAVAILABLE":
        # Only the text says that no connection was opened. If gRPC changes that text, the outcome is merely unknown.
        return not NOT_CONNECTED.match(error.details() or "")
    return isinstance(error, OutcomeUnknownError) or _grpc_code(error) in _GRPC_CODES


def _grpc_code(error: Any) -> str | None:
    return error.code().name if is_any_of(error, "grpc.Call", "grpc.aio.AioRpcError") else None


def http_statuses(chain: Sequence[BaseException]) -> list[int]:
    return [status for status in map(_http_status, chain) if isinstance(status, int) and status]


def _http_status(error: Any) -> object:
    if is_any_of(error, "httpx.HTTPStatusError", "httpx2.HTTPStatusError", "requests.HTTPError"):
        # An application's subclass need not have a response.
        return getattr(getattr(error, "response", None), "status_code", None)
    if is_any_of(error, "aiohttp.ClientResponseError", "urllib.error.HTTPError"):
        return error.status
    if is_any_of(error, "botocore.exceptions.ClientError"):
        return error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    return error.http_status if is_any_of(error, "stripe.StripeError") else None

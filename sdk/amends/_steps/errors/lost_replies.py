"""Decides from an exception and its causes whether another system may have done work whose reply was lost.

A function often raises one `PaymentError` for a decline and for a broken connection. Only the library's exception
behind it tells them apart. A refused connection, an unknown host and an untrusted certificate are no lost replies,
because nothing was sent.
"""

from collections.abc import Collection, Iterable
from http import HTTPStatus
from typing import Any

from amends._client.rpc.transport import NOT_CONNECTED
from amends._definition.decorators.step_declarations import LOST_REPLY_ERRORS
from amends._process.optional_classes import is_any_of
from amends._steps.errors import known_libraries
from amends._steps.exception_chains import exception_chain, held_exceptions
from amends._steps.refusals import OutcomeUnknownError

_SOCKET_ERRORS = (*LOST_REPLY_ERRORS, BrokenPipeError, ConnectionAbortedError)
_GATEWAY_STATUSES = (HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT)
_GRPC_CODES = ("CANCELLED", "DATA_LOSS", "DEADLINE_EXCEEDED", "INTERNAL", "UNKNOWN")


def follows_lost_reply(error: BaseException) -> bool:
    """Return whether an exception is a lost reply, or was caused by one."""
    chain = exception_chain(error)

    # The exception itself may be the application's `LockTimeout(TimeoutError)`, which does prove a refusal.
    if any(isinstance(cause, _SOCKET_ERRORS) for cause in chain[1:]):
        return True
    if any(map(_is_transport_error, chain)):
        return True
    return any(status in _GATEWAY_STATUSES for status in http_statuses(chain))


def lost_reply_behind(error: BaseException) -> str | None:
    """Name a library's exception that says that a request was sent and got no answer.

    A plain `TimeoutError` does not count, because it may be that of a connection attempt or of a lock.
    """
    chain = exception_chain(error)
    if any(isinstance(link, OutcomeUnknownError) for link in chain):  # `amends.http` judges its own requests.
        return None
    lost = (link for link in chain if isinstance(link, ConnectionResetError) or _is_transport_error(link))
    return next(map(_class_name, lost), None)


def unclear_cause(error: BaseException) -> str | None:
    """Name an exception of a known library that is a refusal in some programs, and a lost reply in others."""
    for link in held_exceptions(error):
        # Google's clients report a gRPC connection that never opened as a 503.
        status = 0 if _grpc_code(link.__cause__) else known_libraries.http_status(link)
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.SEE_OTHER:
            return f"HTTP status {status}"
        if _grpc_code(link) == "RESOURCE_EXHAUSTED":  # A quota is spent, or the response was too large.
            return "gRPC status RESOURCE_EXHAUSTED"

        # A lost reply gets this far only if it is no cause, as in `raise Failed(last_error)` after a loop.
        is_socket_error = type(link) in _SOCKET_ERRORS
        if is_socket_error or _is_transport_error(link) or known_libraries.is_unclear(link):
            return _class_name(link)

    # An argument is invalid, or a response was cut off. A decline that has a status needs no readable body.
    chain = exception_chain(error)
    is_unparsed = any(is_any_of(link, "json.JSONDecodeError", "requests.JSONDecodeError") for link in chain)
    return "a JSONDecodeError" if is_unparsed and not http_statuses(chain) else None


def unknown_library_error(error: BaseException, rejects: Collection[type], step_module: str) -> str | None:
    """Name an exception of a library that is not in the table, unless `rejects` names exactly that class."""
    own_modules = (step_module, *(named.__module__ for named in rejects if not known_libraries.is_installed(named)))
    own_packages = {"__main__", *map(known_libraries.package_of, own_modules)}

    for link in held_exceptions(error):
        is_own = known_libraries.package_of(type(link).__module__) in own_packages
        if not (is_own or type(link) in rejects or known_libraries.is_known(link)):
            return f"{_class_name(link)}, which is from an unknown library and is not named in rejects="
    return None


def http_statuses(chain: Iterable[BaseException]) -> list[int]:
    return [status for status in map(known_libraries.http_status, chain) if status]


def _is_transport_error(error: Any) -> bool:
    code = _grpc_code(error)
    if code == "UNAVAILABLE":
        # Only the text says that no connection was opened. If gRPC changes that text, the outcome is merely unknown.
        return not NOT_CONNECTED.match(error.details() or "")
    return code in _GRPC_CODES or isinstance(error, OutcomeUnknownError) or known_libraries.is_lost_reply(error)


def _grpc_code(error: Any) -> str | None:
    return error.code().name if is_any_of(error, "grpc.Call", "grpc.aio.AioRpcError") else None


def _class_name(error: BaseException) -> str:
    return f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")

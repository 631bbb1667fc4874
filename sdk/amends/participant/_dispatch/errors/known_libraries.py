"""The table of the client libraries that the SDK knows, with what each of their exceptions says about a request.

A library whose class is the same for a refused connection and for a broken one tells them apart only in its message.
If a later version changes that message, neither pattern matches, so the step keeps its rejection and gets a notice.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from operator import attrgetter
from typing import Any

from amends._shared.tracing import exception_message
from amends._support.optional_classes import is_any_of

INSTALLED_PACKAGE = re.compile(r".*(site|dist)-packages[/\\][^/\\]+")

_ALWAYS = ""
_NEVER = "(?!)"


@dataclass(frozen=True, slots=True)
class _Rule:
    """What an exception class means. The two patterns match the start of its message."""

    lost: str = _NEVER
    """The request may have been sent, and no reply has arrived."""
    refused: str = _ALWAYS
    """The request was not sent, or the server has answered it."""
    covers_subclasses: bool = True
    """The subclasses of a database's connection error are mostly answers, such as a deadlock."""
    status: Callable[[Any], object] | None = None
    """Reads the HTTP status."""
    is_unreadable: bool = False
    """The body could not be parsed. If its status is a success, the work is done."""
    is_5xx_a_mistake: bool = False
    """A rejection after a server error fails a rehearsal. Other libraries get a notice, which fails no older test."""


_LOST = _Rule(lost=_ALWAYS)
_REFUSED = _Rule()
_UNCLEAR = _Rule(refused=_NEVER)
_STATUS = _Rule(status=attrgetter("status"))
_RESPONSE = _Rule(status=attrgetter("response.status_code"), is_5xx_a_mistake=True)
_LIBPQ = _Rule(
    lost="consuming input failed|server closed the connection|could not receive data|SSL (SYSCALL|connection has been)",
    refused="connection (failed|is bad|to server)|failed to resolve|could not translate|the connection is closed",
    covers_subclasses=False,
)

_HTTPX_ERRORS = ("ReadError", "ReadTimeout", "WriteError", "WriteTimeout", "RemoteProtocolError", "DecodingError")
# A server that shuts down, or a connection pooler whose server has failed, sends these even after a commit.
_POSTGRESQL_ERRORS = ("AdminShutdown", "ConnectionFailure", "ProtocolViolation", "StatementCompletionUnknown")

# The first rule that matches applies, so a subclass stands above its base.
_RULES = {
    "aiohttp.ClientConnectorError": _REFUSED,
    "aiohttp.ClientOSError": _LOST,
    "aiohttp.ClientPayloadError": _LOST,
    "aiohttp.ServerConnectionError": _LOST,
    "aiohttp.http.HttpProcessingError": _LOST,  # aiohttp reports a malformed response as a 400 with this cause.
    "aiohttp.ContentTypeError": _Rule(status=attrgetter("status"), is_unreadable=True, is_5xx_a_mistake=True),
    "aiohttp.ClientResponseError": _Rule(status=attrgetter("status"), is_5xx_a_mistake=True),
    "asyncio.IncompleteReadError": _LOST,
    "asyncpg.ConnectionDoesNotExistError": _LOST,
    "asyncpg.PostgresConnectionError": _UNCLEAR,
    "azure.core.exceptions.DecodeError": _Rule(status=attrgetter("status_code"), is_unreadable=True),
    "azure.core.exceptions.DeserializationError": _UNCLEAR,
    "azure.core.exceptions.HttpResponseError": _Rule(status=attrgetter("status_code")),
    "botocore.exceptions.ClientError": _Rule(
        status=lambda error: error.response["ResponseMetadata"]["HTTPStatusCode"], is_5xx_a_mistake=True
    ),
    "botocore.parsers.ResponseParserError": _UNCLEAR,  # It has no status.
    "google.api_core.exceptions.GoogleAPICallError": _Rule(status=attrgetter("code")),
    "google.protobuf.json_format.ParseError": _UNCLEAR,  # An argument is invalid, or a response was cut off.
    "grpc.FutureTimeoutError": _LOST,
    "http.client.BadStatusLine": _LOST,
    "http.client.IncompleteRead": _LOST,
    "http.client.LineTooLong": _LOST,
    **{f"{library}.{name}": _LOST for library in ("httpx", "httpx2") for name in _HTTPX_ERRORS},
    "httpx.HTTPStatusError": _RESPONSE,
    "httpx2.HTTPStatusError": _RESPONSE,
    "kubernetes.aio.client.exceptions.ApiException": _STATUS,
    "kubernetes.client.exceptions.ApiException": _STATUS,
    **{f"{library}.errors.{name}": _UNCLEAR for library in ("psycopg", "psycopg2") for name in _POSTGRESQL_ERRORS},
    "psycopg.OperationalError": _LIBPQ,
    "psycopg2.OperationalError": _LIBPQ,
    "psycopg2.DatabaseError": _LIBPQ,
    "pymongo.errors.AutoReconnect": _Rule(".*: connection closed", r".*Connection refused", covers_subclasses=False),
    "pymongo.errors.NetworkTimeout": _UNCLEAR,
    "pymongo.errors.NotPrimaryError": _UNCLEAR,  # A primary can step down during the write.
    "pymongo.errors.ProtocolError": _LOST,
    "pymongo.errors.WriteConcernError": _LOST,  # The primary has the write, but too few replicas have confirmed it.
    "pymysql.err.OperationalError": _Rule(lost=r"\(2013,"),  # MySQL's code CR_SERVER_LOST
    "redis.exceptions.ConnectionError": _Rule(
        lost="Connection closed by server|Error while reading",
        refused="No connection available",  # redis retries by default, so a refused connection may follow a write.
        covers_subclasses=False,
    ),
    "redis.exceptions.InvalidResponse": _LOST,
    "redis.exceptions.TimeoutError": _UNCLEAR,
    "requests.HTTPError": _RESPONSE,
    "requests.exceptions.RetryError": _LOST,  # It does not say which statuses were retried.
    "smtplib.SMTPServerDisconnected": _Rule(lost="Connection unexpectedly closed", refused="please run connect"),
    "ssl.SSLCertVerificationError": _REFUSED,
    "ssl.SSLError": _LOST,
    "stripe.APIError": _Rule(status=attrgetter("http_status"), is_unreadable=True, is_5xx_a_mistake=True),
    "stripe.StripeError": _Rule(status=attrgetter("http_status"), is_5xx_a_mistake=True),
    "twilio.base.exceptions.TwilioException": _STATUS,
    "urllib.error.HTTPError": _Rule(status=attrgetter("status"), is_5xx_a_mistake=True),
    # Most HTTP clients, such as requests, botocore and kubernetes, have the exceptions of urllib3 as their causes.
    "urllib3.exceptions.DecodeError": _LOST,
    "urllib3.exceptions.ProtocolError": _LOST,
    "urllib3.exceptions.ReadTimeoutError": _LOST,
    # Any client that reads a socket itself may raise these.
    "builtins.ConnectionError": _Rule(refused=_NEVER, covers_subclasses=False),
    "builtins.EOFError": _UNCLEAR,
}

_NAMESPACE_PACKAGES = ("azure", "google")
# These only wrap the exceptions of the table, are wrapped by them, or send no request.
_NEUTRAL_PACKAGES = ("amends", "anyio", "bson", "django", "h11", "httpcore", "httpcore2", "pydantic_core", "sqlalchemy")
_OTHER_STANDARD_CLIENTS = {"ftplib", "imaplib", "poplib", "subprocess", "xmlrpc"}


def package_of(name: str) -> str:
    """Return the package of a dotted name, such as `redis` or `google.api_core`."""
    parts = name.split(".")
    return ".".join(parts[:2]) if parts[0] in _NAMESPACE_PACKAGES else parts[0]


_LIBRARIES = {*map(package_of, _RULES), *_NEUTRAL_PACKAGES} - sys.stdlib_module_names
_STANDARD_MODULES = sys.stdlib_module_names - _OTHER_STANDARD_CLIENTS


def is_known(error: BaseException) -> bool:
    """Return whether an exception is one of Python's own, or derives from a class of a library in the table."""
    packages = [package_of(base.__module__) for base in type(error).__mro__]
    return packages[0] in _STANDARD_MODULES or not _LIBRARIES.isdisjoint(packages)


def is_installed(error_class: type) -> bool:
    path = getattr(sys.modules.get(error_class.__module__), "__file__", None)
    return bool(INSTALLED_PACKAGE.match(path or ""))


def is_lost_reply(error: BaseException) -> bool:
    rule = _rule_for(error)
    if rule.is_unreadable:
        return HTTPStatus.OK <= http_status(error) < HTTPStatus.MULTIPLE_CHOICES
    return bool(re.match(rule.lost, exception_message(error)))


def is_unclear(error: BaseException) -> bool:
    """Return whether the library does not say that the request was refused."""
    return not re.match(_rule_for(error).refused, exception_message(error))


def is_5xx_a_mistake(error: BaseException) -> bool:
    return _rule_for(error).is_5xx_a_mistake


def http_status(error: BaseException) -> int:
    """Return the status of the response that an exception reports, or 0."""
    read = _rule_for(error).status
    with suppress(AttributeError, KeyError):  # An application's subclass need not have a response.
        if read and isinstance(status := read(error), int):
            return int(status)
    return 0


def _rule_for(error: BaseException) -> _Rule:
    for path, rule in _RULES.items():
        if is_any_of(error, path) and (rule.covers_subclasses or path.endswith(f".{type(error).__name__}")):
            return rule
    return _REFUSED

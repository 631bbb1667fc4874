"""Builds the message of a step's rejection. Viewers read it unmasked, and it is exported in spans.

Libraries truncate and reformat the values that they quote, so a search for secrets is not enough. Some rules hold for
any library: they drop the `repr` of a cause, and the credentials and query of a URL. If a library's exception is
involved, they also drop headers that authenticate. Other rules drop the parts in which well-known libraries quote
values, also where the application has copied them.
"""

import re
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import unquote, unquote_plus

from google.protobuf.message import Message

from amends._network.tracing import exception_message
from amends._payloads import message_class, to_message
from amends._payloads.protos.descriptors import descriptor_of
from amends._process.optional_classes import is_any_of
from amends._protocol.payloads.rules import holds_sensitive
from amends._steps.errors.known_libraries import is_installed, package_of
from amends._steps.exception_chains import held_exceptions
from amends._steps.refusals import Rejected, TryLater, WiringFault
from amends._steps.sensitive_values import REDACTED, masked_metadata, masked_text, masked_with, secrets_in
from amends.errors import WrongMessageError

_QUERY = r"""[^\s"<>]*[^\s"<>'),.:\\]"""  # It leaves the punctuation that follows a URL.
_URL_PATTERNS = (
    # A library may print a URL without its host, so a query is whatever follows a path or begins with `name=`.
    (re.compile(rf"(/[^\s/?]*)\?{_QUERY}|[?#](?=[\w.%\[\]-]+=){_QUERY}"), r"\1"),
    (re.compile(r"(?<=://)[^\s/]+@"), ""),
)

_HEADER_NAME = r"""(?:authorization|cookie|api_?key|-key|-secret|-token)\\?['"][:,] ?|header value:? """
_UNTIL_CLOSING_QUOTE = r"(?:(?!\2)(?:\\\\\\.|\\.|.))+"  # It skips a quote that is escaped once or twice.
_HEADER_PATTERNS = (
    # These are printed headers, as in `{'Authorization': 'Digest response="123"'}`.
    (re.compile(rf"""(?i)((?:{_HEADER_NAME})b?(\\?['"])){_UNTIL_CLOSING_QUOTE}"""), rf"\1{REDACTED}"),
    # No word, as in "Bearer authentication", is this long.
    (re.compile(r"""\b(Bearer|Basic) [^\s'"\\]{20,}"""), rf"\1 {REDACTED}"),
)
"""These also match an application's own words, such as `{"cookie": "chocolate"}`."""

_INVALID_HEADER_PHRASES = (
    r"""header value[a-z :]{0,30} (?=b\\*['"])""",  # h11 and h2 under httpx, and http.client under urllib3
    r"character\(s\) in header value: ",  # requests
    r"Header part (?=\()",  # requests, for a value that is no string
    r"Cannot serialize non-str key ",  # aiohttp, for such a value too
    r"metadata was invalid: (?=[\[(])",  # gRPC
)
_INVALID_HEADER = re.compile(
    rf"(?s)({'|'.join(_INVALID_HEADER_PHRASES)})(?!{re.escape(REDACTED)}).+?(?= must be of type |\Z)"
)
"""Several libraries report an invalid header with a built-in exception, so only their wording identifies them."""


def rejection_message(error: BaseException, request_type: type, request: object, step_module: str | None = None) -> str:
    """Return an exception's text without credentials and the request's sensitive fields, or else its class's name.

    `step_module` is the module of the step whose `rejects=` names the exception. It is None for an unexpected
    exception, which always loses its headers, because the application has not worded it for a reader.
    """
    try:
        secrets = _secrets(request_type, request)
    except WrongMessageError:  # The step has made its request invalid, so its secrets are unknown.
        return type(error).__name__

    links = held_exceptions(error)
    text = _without_reprs(exception_message(error), links[1:])
    for link in links:
        if quoted := exception_message(link):
            text = text.replace(quoted, _without_values(link, quoted))
    text = _without_invalid_headers(text, links[1:])

    # A sensitive value may itself be a URL, which would no longer be found without its query.
    text = _substituted(masked_with(text, secrets, str), _URL_PATTERNS)
    if step_module is None or any(_is_of_library(link, step_module) for link in links):
        text = _substituted(text, _HEADER_PATTERNS)

    # Decoding comes last, because it can put a space into a query.
    return masked_with(text, secrets, unquote, unquote_plus) or type(error).__name__


def without_secrets(text: str, error: BaseException, payloads: Iterable[Message]) -> str:
    """Mask the payloads' sensitive fields in an exception's message or traceback. Without any, the text stays whole."""
    secrets = secrets_in(payloads)
    if not secrets:
        return text

    # A library may have truncated a secret, which then cannot be found.
    for link in held_exceptions(error):
        if quoted := exception_message(link):
            text = text.replace(quoted, _without_values(link, quoted))
    return masked_text(text, secrets)


def mask_refusal(refusal: Rejected | TryLater | WiringFault, request: Message | None) -> None:
    """Remove secrets from a handler's own refusal, before anything stores, sends or quotes it."""
    payloads = () if request is None else (request,)
    refusal.message = refusal_message(refusal, refusal.message, payloads)
    refusal.args = (refusal.message,)
    if isinstance(refusal, Rejected) and refusal.metadata:
        refusal.metadata = masked_metadata(refusal.metadata, secrets_in(payloads))


def refusal_message(refusal: BaseException, text: str, payloads: Iterable[Message] = ()) -> str:
    """Mask the sensitive fields, and also drop credentials if the text quotes an installed library's exception.

    Any other URL stays as it is, because the application may send a link with a query to the saga's starter.
    """
    links = held_exceptions(refusal)[1:]
    # A header that is not ASCII raises `UnicodeEncodeError`, whose `repr` has the whole value.
    causes = [cause for cause in links if is_installed(type(cause)) or isinstance(cause, UnicodeEncodeError)]
    shortened = _without_reprs(text, causes)
    is_quoted = shortened != text or any(quoted and quoted in text for quoted in map(exception_message, causes))

    shortened = without_secrets(_without_invalid_headers(shortened, links), refusal, payloads)
    return _substituted(shortened, (*_URL_PATTERNS, *_HEADER_PATTERNS)) if is_quoted else shortened


def _is_of_library(error: BaseException, step_module: str) -> bool:
    """Return whether the class is a library's. The application's own package may be installed like one."""
    package = package_of(type(error).__module__)
    if package in {"builtins", "amends", package_of(step_module)}:
        return False
    return package in sys.stdlib_module_names or is_installed(type(error))


def _substituted(text: str, patterns: Sequence[tuple[re.Pattern[str], str]]) -> str:
    for pattern, replacement in patterns:
        text = pattern.sub(replacement, text)
    return text


def _without_invalid_headers(text: str, causes: Sequence[BaseException]) -> str:
    """Drop the value that a library quotes when it refuses a header, such as a token that ends in a newline."""
    redact = partial(_INVALID_HEADER.sub, rf"\1{REDACTED}")

    # The value ends where the innermost cause's message does, so the application's later words can stay.
    for message in map(exception_message, reversed(causes)):
        text = text.replace(message, redact(message))

    # The application has truncated or escaped any value that is left, so its end cannot be found.
    return redact(text)


def _without_reprs(text: str, causes: Sequence[BaseException]) -> str:
    """Replace the `repr` of each cause, which may print a whole request, by its class and message."""
    summaries: dict[str, str] = {}
    names = {type(cause).__name__ for cause in causes}
    for cause in causes:
        message = exception_message(cause)
        with suppress(Exception):  # A `repr` that fails cannot be in the text.
            if len(cause.args) > 1 and message == str(cause.args):  # Python has built this message from reprs too.
                plain = ", ".join(str(part) for part in cause.args if isinstance(part, str | int | BaseException))
                summaries[message] = plain
                message = plain
            if repr(cause) != message:
                summaries[repr(cause)] = f"{type(cause).__name__}: {message}".removesuffix(": ")
                if message.startswith(f"{type(cause).__name__}("):  # Elasticsearch's plain message looks like a repr.
                    names.discard(type(cause).__name__)

    # The longest goes first, because one may contain another.
    for printed in sorted(summaries, key=len, reverse=True):
        text = text.replace(printed, summaries[printed])

    # The application has truncated or escaped any `repr` that is left, so its end cannot be found. "Error(s)" is none.
    for name in names:
        text = re.sub(rf"(?s)(?<=\b{re.escape(name)})\((?!\w*\)).*", "", text)
    return text


def _without_values(error: Any, text: str) -> str:
    if is_any_of(error, "sqlalchemy.exc.StatementError"):
        return f"{type(error.orig).__name__}: {error.orig}"
    if is_any_of(error, "psycopg.Error", "psycopg2.Error", "asyncpg.PostgresError"):
        return text.partition("\n")[0]  # The later lines quote the key, the row or the statement.
    if is_any_of(error, "pydantic_core.ValidationError"):
        return "; ".join(": ".join(map(str, (*problem["loc"], problem["msg"]))) for problem in error.errors())
    return text


def _secrets(request_type: type, request: object) -> list[str]:
    if not any(map(holds_sensitive, descriptor_of(message_class(request_type)).fields)):
        return []
    return secrets_in([to_message(request_type, request)])

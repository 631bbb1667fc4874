"""Builds the message of a step's rejection. Viewers read it unmasked, and it is exported in spans.

Libraries truncate and reformat the values that they quote, so a search for secrets is not enough. Some rules hold for
any library: they drop the `repr` of a cause, the credentials and query of a URL, and headers that authenticate. Others
drop the parts in which well-known libraries quote values, also where the application has copied them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, cast
from urllib.parse import unquote, unquote_plus

from google.protobuf.message import Message

from amends._definition.payloads import message_class, to_message
from amends._definition.protos.descriptors import descriptor_of
from amends._shared.payloads.rules import holds_sensitive
from amends._shared.tracing import exception_message
from amends._support.optional_classes import is_any_of
from amends.errors import WrongMessageError
from amends.participant._dispatch.errors.exception_chains import held_exceptions
from amends.participant._dispatch.errors.known_libraries import is_installed

_REDACTED = "[REDACTED]"
_MIN_SECRET_LENGTH = 3  # A shorter value would match parts of ordinary words.
_QUERY = r"""[^\s"<>]*[^\s"<>'),.:\\]"""  # It leaves the punctuation that follows a URL.
_CREDENTIALS = (
    # A library may print a URL without its host, so a query is whatever follows a path or begins with `name=`.
    (re.compile(rf"(/[^\s/?]*)\?{_QUERY}|[?#](?=[\w.%\[\]-]+=){_QUERY}"), r"\1"),
    (re.compile(r"(?<=://)[^\s/]+@"), ""),
    # These are printed headers, as in `{'Authorization': 'Bearer 123'}`.
    (
        re.compile(r"""(?i)((?:authorization|cookie|api_?key|-key|-secret|-token)\\?['"][:,] ?b?\\?['"])[^'"]+"""),
        rf"\1{_REDACTED}",
    ),
    # requests and httpx quote an invalid header without its name. No word, as in "Bearer authentication", is this long.
    (re.compile(r"\b(Bearer|Basic) [\w.~+/=-]{20,}"), rf"\1 {_REDACTED}"),
)


def rejection_message(error: BaseException, request_type: type, request: object) -> str:
    """Return an exception's text without credentials and the request's sensitive fields, or else its class's name."""
    try:
        secrets = _secrets(request_type, request)
    except WrongMessageError:  # The step has made its request invalid, so its secrets are unknown.
        return type(error).__name__

    links = held_exceptions(error)
    text = _without_reprs(exception_message(error), links[1:])
    for link in links:
        if quoted := exception_message(link):
            text = text.replace(quoted, _without_values(link, quoted))

    # A sensitive value may itself be a URL, which would no longer be found without its query.
    text = _without_credentials(_masked(text, secrets, str))

    # Decoding comes last, because it can put a space into a query.
    return _masked(text, secrets, unquote, unquote_plus) or type(error).__name__


def refusal_message(refusal: BaseException, text: str) -> str:
    """Return the text of a handler's own refusal, without credentials if it quotes an installed library's exception.

    Any other text stays as it is, because the application may send a link with a query to the saga's starter.
    """
    causes = [cause for cause in held_exceptions(refusal)[1:] if is_installed(type(cause))]
    shortened = _without_reprs(text, causes)
    is_quoted = shortened != text or any(quoted and quoted in text for quoted in map(exception_message, causes))
    return _without_credentials(shortened) if is_quoted else text


def _without_credentials(text: str) -> str:
    for pattern, replacement in _CREDENTIALS:
        text = pattern.sub(replacement, text)
    return text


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
    """Return the request's sensitive values. The longest goes first, because one secret may contain another."""
    if not any(map(holds_sensitive, descriptor_of(message_class(request_type)).fields)):
        return []
    sensitive = _sensitive_texts(to_message(request_type, request), is_sensitive=False)
    secrets = {secret for secret in sensitive if len(secret) >= _MIN_SECRET_LENGTH}
    return sorted(sorted(secrets), key=len, reverse=True)


def _masked(text: str, secrets: Sequence[str], *decoders: Callable[[str], str]) -> str:
    for secret in secrets:
        for decode in decoders:
            if secret in decode(text):
                text = decode(text).replace(secret, _REDACTED)
    return text


def _sensitive_texts(value: object, *, is_sensitive: bool) -> Iterator[str]:
    """Yield the ways in which an exception may print each value inside a field that has `debug_redact`."""
    if isinstance(value, Message):
        for field, content in value.ListFields():
            yield from _sensitive_texts(content, is_sensitive=is_sensitive or field.GetOptions().debug_redact)
    elif isinstance(value, Mapping):
        yield from _sensitive_texts(list(cast("Any", value).items()), is_sensitive=is_sensitive)
    elif isinstance(value, Sequence) and not isinstance(value, str | bytes):
        for item in cast("Sequence[object]", value):
            yield from _sensitive_texts(item, is_sensitive=is_sensitive)
    elif is_sensitive:
        yield repr(value).removeprefix("b").strip("'\"")
        printed = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
        yield from printed.strip().splitlines()

"""Builds the message for an exception in `rejects=`. Viewers read it unmasked, and it is exported in spans.

Libraries truncate and reformat the values that they quote, so a search for secrets is not enough. The parts in which
well-known libraries quote values are dropped first, also where the application has copied them into its own exception.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast
from urllib.parse import unquote, unquote_plus

from google.protobuf.message import Message

from amends._definition.descriptors import descriptor_of
from amends._definition.payloads import message_class, to_message
from amends._shared.optional_classes import is_any_of
from amends._shared.payloads.rules import holds_marked
from amends._shared.tracing import exception_message
from amends.errors import WrongMessageError
from amends.participant._dispatch.lost_replies import exception_chain

_MIN_SECRET_LENGTH = 3  # A shorter value would match parts of ordinary words.
_URL_CREDENTIALS_OR_QUERY = re.compile(r"(?<=://)[^\s/]+@|\?\S*[^\s']")


def rejection_message(error: BaseException, request_type: type, request: object) -> str:
    """Return an exception's text without the request's sensitive fields, or else the name of its class."""
    text = exception_message(error)
    for link in exception_chain(error):
        if quoted := exception_message(link):
            text = text.replace(quoted, _without_values(link, quoted))

    if any(map(holds_marked, descriptor_of(message_class(request_type)).fields)):
        try:
            text = _masked(text, to_message(request_type, request))
        except WrongMessageError:  # The step has made its request invalid, so its secrets are unknown.
            text = ""
    return text or type(error).__name__


def _without_values(error: Any, text: str) -> str:
    if is_any_of(error, "sqlalchemy.exc.StatementError"):
        return f"{type(error.orig).__name__}: {error.orig}"
    if is_any_of(error, "psycopg.Error", "psycopg2.Error", "asyncpg.PostgresError"):
        return text.partition("\n")[0]  # The later lines quote the key, the row or the statement.
    if is_any_of(error, "pydantic_core.ValidationError"):
        return "; ".join(": ".join(map(str, (*problem["loc"], problem["msg"]))) for problem in error.errors())
    if is_any_of(error, "httpx.HTTPError", "httpx2.HTTPError", "requests.RequestException", "aiohttp.ClientError"):
        return _URL_CREDENTIALS_OR_QUERY.sub("", text)
    return text


def _masked(text: str, request: Message) -> str:
    secrets = {secret for secret in _marked_texts(request, is_marked=False) if len(secret) >= _MIN_SECRET_LENGTH}
    # The longest goes first, because one secret may contain another.
    for secret in sorted(sorted(secrets), key=len, reverse=True):
        for decode in (str, unquote, unquote_plus):
            if secret in decode(text):
                text = decode(text).replace(secret, "[REDACTED]")
    return text


def _marked_texts(value: object, *, is_marked: bool) -> Iterator[str]:
    """Yield the ways in which an exception may print each value inside a field that has `debug_redact`."""
    if isinstance(value, Message):
        for field, content in value.ListFields():
            yield from _marked_texts(content, is_marked=is_marked or field.GetOptions().debug_redact)
    elif isinstance(value, Mapping):
        yield from _marked_texts(list(cast("Any", value).items()), is_marked=is_marked)
    elif isinstance(value, Sequence) and not isinstance(value, str | bytes):
        for item in cast("Sequence[object]", value):
            yield from _marked_texts(item, is_marked=is_marked)
    elif is_marked:
        yield repr(value).removeprefix("b").strip("'\"")
        printed = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
        yield from printed.strip().splitlines()

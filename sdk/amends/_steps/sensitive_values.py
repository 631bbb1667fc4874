"""Finds the values of a payload's sensitive fields, and masks them in a text."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast
from urllib.parse import unquote, unquote_plus

from google.protobuf.message import Message

from amends._payloads.protos.descriptors import descriptor_of
from amends._protocol.payloads.rules import holds_sensitive

REDACTED = "[REDACTED]"
_MIN_SECRET_LENGTH = 3  # A shorter value would match parts of ordinary words.
_MIN_DISTINCT_LENGTH = 8  # A shorter value, such as a PIN, may happen to be an amount or a part of an order number.


def secrets_in(payloads: Iterable[Message]) -> list[str]:
    """Return the sensitive values. The longest goes first, because one secret may contain another."""
    marked = [payload for payload in payloads if any(map(holds_sensitive, descriptor_of(type(payload)).fields))]
    sensitive = _sensitive_texts(marked, is_sensitive=False)
    secrets = {secret for secret in sensitive if len(secret) >= _MIN_SECRET_LENGTH}
    return sorted(sorted(secrets), key=len, reverse=True)


def masked_text(text: str, secrets: Sequence[str]) -> str:
    """Mask the values from `secrets_in` in a text."""
    return masked_with(text, secrets, str, unquote, unquote_plus)


def masked_metadata(metadata: Mapping[str, str], secrets: Sequence[str]) -> dict[str, str]:
    """Like `masked_text`, for the values of a rejection's metadata. Programs read those, so short values stay."""
    long_secrets = [secret for secret in secrets if len(secret) >= _MIN_DISTINCT_LENGTH]
    return {key: masked_text(value, long_secrets) for key, value in metadata.items()}


def masked_with(text: str, secrets: Sequence[str], *decoders: Callable[[str], str]) -> str:
    """Mask each secret that the text has after one of these decodings."""
    # A long step masks each report, and its request may have a large field with `repr=False`. So this decodes once.
    decoded = " ".join(decode(text) for decode in decoders)
    for secret in filter(decoded.__contains__, secrets):
        is_short_number = secret.isdecimal() and len(secret) < _MIN_DISTINCT_LENGTH
        pattern = rf"(?<!\d){secret}(?!\d)" if is_short_number else re.escape(secret)
        for decode in decoders:
            masked, count = re.subn(pattern, REDACTED, decode(text))
            if count:
                text = masked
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

"""Validates an event and attaches it to the current transaction."""

from __future__ import annotations

import re
import uuid
from datetime import UTC, datetime
from typing import TYPE_CHECKING, cast, overload

from google.protobuf.message import Message
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from amends.barrier import BarrierUseError, before_commit
from amends.barrier.transaction import AsyncTransaction, SyncTransaction
from amends.outbox import writing
from amends.outbox.errors import OutboxUseError
from amends.participant.context import current_step
from amends.participant.errors import NotInStep

if TYPE_CHECKING:
    from collections.abc import Mapping

    from amends.participant.context import StepContext

PAYLOAD_LIMIT_BYTES = 1_000_000
"""The largest payload. Common brokers accept 1 MiB by default, including headers."""

HEADERS_LIMIT_BYTES = 32_000
"""The largest total size of header names and values. With the payload, it stays below 1 MiB."""

NAME_LIMIT = 255
"""The longest topic or key, in characters."""

PROTOBUF = "application/protobuf"

_HEADER_NAME = re.compile(r"[a-z0-9][a-z0-9._-]*")
_CONTROL = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")  # lone surrogates cannot be encoded
_propagator = TraceContextTextMapPropagator()


@overload
def publish(
    topic: str,
    key: str | uuid.UUID,
    message: Message,
    *,
    headers: Mapping[str, str] | None = None,
    session: Session | AsyncSession | None = None,
) -> str: ...


@overload
def publish(
    topic: str,
    key: str | uuid.UUID,
    message: bytes,
    *,
    content_type: str,
    headers: Mapping[str, str] | None = None,
    session: Session | AsyncSession | None = None,
) -> str: ...


def publish(
    topic: str,
    key: str | uuid.UUID,
    message: Message | bytes,
    *,
    content_type: str | None = None,
    headers: Mapping[str, str] | None = None,
    session: Session | AsyncSession | None = None,
) -> str:
    """Publish an event atomically with the current transaction.

    The outbox writes the event just before the commit, and a `Relay` delivers it afterwards. Rolling back the
    transaction or an enclosing savepoint discards the event.

    Args:
        topic: The destination, 1 to 255 characters. For NATS, this is the subject.
        key: The ordering key, such as an order id, 1 to 255 characters. Events with one key arrive in commit order
            across topics. A failing event delays only later events with its key.
        message: A protobuf message, or bytes with a `content_type`. At most `PAYLOAD_LIMIT_BYTES`.
        content_type: The media type of bytes, such as "application/json".
        headers: Extra headers, at most 32,000 bytes. Names use `a-z 0-9 . _ -`, and values have no control characters.
            `amends-*`, `nats-*`, `traceparent`, `tracestate` and `content-type` are reserved.
        session: The session to commit with. Omit it inside `barrier.transaction` or `barrier.effect`.

    Returns:
        The event id.

    Raises:
        OutboxUseError: There is no transaction, or an argument is invalid.
    """
    values = _validated_row(topic, key, message, content_type) | {"headers": _headers(headers)}
    step = _step()
    values |= {
        "event_id": str(uuid.uuid4()),
        "saga_id": step.saga_id if step is not None else None,
        "step": step.step if step is not None else None,
        "create_time": datetime.now(UTC),
    }
    _add(values, session, step)
    return str(values["event_id"])


def _validated_row(topic: object, key: object, message: object, content_type: str | None) -> writing.Row:
    key = str(key) if isinstance(key, uuid.UUID) else key
    for what, text in (("topic", topic), ("key", key)):
        if not isinstance(text, str) or not 0 < len(text) <= NAME_LIMIT or _CONTROL.search(text):
            raise OutboxUseError(
                f"Invalid event {what} {text!r:.260}: expected a string of 1 to {NAME_LIMIT} characters "
                "without control characters"
            )
    if isinstance(message, Message):
        payload, type_name = message.SerializeToString(deterministic=True), str(message.DESCRIPTOR.full_name)
        content_type = PROTOBUF
    elif isinstance(message, bytes | bytearray | memoryview):
        payload, type_name = bytes(cast("bytes", message)), ""
    else:
        raise OutboxUseError(f"The event must be a protobuf message or bytes, got {type(message).__name__}")
    if not content_type or not content_type.isprintable():
        raise OutboxUseError(f'The bytes for topic {topic!r} need a content_type, such as "application/json"')
    if len(payload) > PAYLOAD_LIMIT_BYTES:
        raise OutboxUseError(
            f"The event for topic {topic!r} has {len(payload):,} bytes, above the limit of {PAYLOAD_LIMIT_BYTES:,}. "
            "Store the data elsewhere and publish a reference."
        )
    return {"topic": topic, "key": key, "payload": payload, "type_name": type_name, "content_type": content_type}


def _headers(given: Mapping[str, object] | None) -> dict[str, str]:
    headers: dict[str, str] = {}
    _propagator.inject(headers)
    for name, value in (given or {}).items():
        reserved = name.startswith(("amends-", "nats-")) or name in {"traceparent", "tracestate", "content-type"}
        if reserved or not _HEADER_NAME.fullmatch(name) or not isinstance(value, str) or _CONTROL.search(value):
            raise OutboxUseError(
                f"Invalid event header {name!r}: names use a-z 0-9 . _ - and values are strings without control "
                "characters. amends-*, nats-*, traceparent, tracestate and content-type are reserved."
            )
        headers[name] = value
    if (size := sum(len(name) + len(value.encode()) for name, value in headers.items())) > HEADERS_LIMIT_BYTES:
        raise OutboxUseError(f"The event's headers have {size:,} bytes, above the limit of {HEADERS_LIMIT_BYTES:,}")
    return headers


def _step() -> StepContext | None:
    try:
        return current_step()
    except NotInStep:
        return None


def _add(row: writing.Row, session: Session | AsyncSession | None, step: StepContext | None) -> None:
    if session is not None:
        writing.add(_sync_session(session), row)
        return
    guard = step.state.guard if step is not None else None
    if isinstance(guard, AsyncTransaction | SyncTransaction):
        writing.add(guard.plain_session, row)
        return
    try:
        # `barrier.effect` has no session until it records the result.
        before_commit(lambda done: writing.add(done, row))
    except BarrierUseError:
        raise OutboxUseError(
            "outbox.publish needs a transaction. Call it inside barrier.transaction or barrier.effect, "
            "or pass session=..."
        ) from None


def _sync_session(session: object) -> Session:
    if isinstance(session, AsyncSession):
        return session.sync_session
    if isinstance(session, Session):
        return session
    raise OutboxUseError(
        f"session must be a Session or AsyncSession, got {type(session).__name__}. For a scoped session, pass scoped()."
    )

"""Attaches an event to the current transaction."""

import uuid
from collections.abc import Mapping
from typing import overload

from google.protobuf.message import Message
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from amends._storage.barrier.errors import ReadOnlyWriteError
from amends._storage.barrier.life_cycle import current_block
from amends._storage.outbox.errors import OutboxUseError
from amends._storage.outbox.rows import Row, new_row
from amends.barrier import BarrierUseError, before_commit
from amends.barrier.transaction import AsyncTransaction, SyncTransaction
from amends.outbox import writing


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
    transaction or an enclosing savepoint discards the event. A session's listeners may publish, up to its last flush.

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
    values = new_row(topic, key, message, content_type, headers)
    add_row(values, session)
    return str(values["event_id"])


def add_row(row: Row, session: Session | AsyncSession | None) -> None:
    """Attach a row to the session's transaction, or to the current barrier's."""
    block = current_block()
    if isinstance(block, AsyncTransaction | SyncTransaction) and block.work.call.step.state.only_reads:
        raise ReadOnlyWriteError  # The row would be inserted at the commit, after the barrier has checked for writes.

    if session is not None:
        writing.add(_sync_session(session), row)
        return

    if isinstance(block, AsyncTransaction | SyncTransaction):
        writing.add(block.plain_session, row)
        return

    try:
        # `barrier.effect` has no session until it records the result.
        before_commit(lambda committing: writing.add(committing, row))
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

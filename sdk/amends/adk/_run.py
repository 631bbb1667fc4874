"""The saga that a `SagaSequence` shares with its agents and tools, and the names derived for it."""

from __future__ import annotations

import hashlib
import re
from contextlib import aclosing
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING

from amends.errors import AmendsError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from google.adk.events import Event

    from amends._client.open_saga import OpenSaga


class NotInSagaError(AmendsError):
    """A `saga_tool` or `current_saga()` was used outside a `SagaSequence`. Put the agent under one."""


@dataclass(slots=True)
class Run:
    """One run of a sequence. `error` keeps a failed step's exception, which an ADK error callback could swallow."""

    saga: OpenSaga
    error: Exception | None = None
    abort_reason: str = ""
    paused: bool = False

    async def share_with(self, events: AsyncGenerator[Event]) -> AsyncGenerator[Event]:
        """Make this the current run while `events` executes. The variable must not leak to the consumer at a yield."""
        async with aclosing(events):
            while True:
                token = CURRENT.set(self)
                try:
                    event = await anext(events, None)
                finally:
                    CURRENT.reset(token)
                if event is None:
                    return
                yield event


CURRENT: ContextVar[Run | None] = ContextVar("amends_adk_run", default=None)


def current_run() -> Run:
    if (run := CURRENT.get()) is None:
        raise NotInSagaError("there is no open saga: run this agent as a descendant of a SagaSequence")
    return run


def current_saga() -> OpenSaga:
    """Return the saga of the enclosing `SagaSequence`, for your own tools, callbacks and agents."""
    return current_run().saga


def slug(name: str) -> str:
    """Convert an agent's or tool's name to a valid prefix of a saga or step name."""
    words = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|\W", "_", name, flags=re.ASCII).lower()
    return words.lstrip("_0123456789")[:40] or "agent"


def digest(*parts: str | bytes | int) -> str:
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:20]

"""Tracks the writes of one attempt: which keys they use, and whether any may have had an effect."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from enum import Enum, auto

from amends.http._outcomes import HttpOutcomeUnknownError, HttpRejected
from amends.participant.errors import NotDone, Rejected


class State(Enum):
    """What is known about a write."""

    RUNNING = auto()
    SUCCEEDED = auto()
    UNKNOWN = auto()
    NOT_DONE = auto()


@dataclass(eq=False)
class Write:
    """A request that may change something.

    Attributes:
        what: Its name in messages.
        key: Its idempotency key, if it sends one.
        content: Equal for two writes only if one repeats the other.
    """

    what: str
    key: str | None
    content: object
    state: State = State.RUNNING


class Writes:
    """The writes of one handler call or effect. Thread-safe.

    Attributes:
        closed: The effect was reported as rejected, so nothing more may be sent.
    """

    def __init__(self) -> None:
        self.closed = False
        self._lock = threading.Lock()
        self._writes: list[Write] = []
        self._latest_by_key: dict[str | None, Write] = {}

    def add(self, write: Write) -> None:
        """Record a write before it is sent. It may share a key only with a failed copy of itself.

        Keys are not numbered automatically. A retry that skips or reorders a write would give the next one another
        write's key.
        """
        with self._lock:
            earlier = self._latest_by_key.get(write.key) if write.key else None
            if earlier and (earlier.content != write.content or earlier.state in {State.RUNNING, State.SUCCEEDED}):
                raise HttpOutcomeUnknownError(
                    f"{write.what} was not sent, because an earlier write of this step has its idempotency key: give "
                    "each write its own name=, or pass read_only=True if it changes nothing"
                )
            self._latest_by_key[write.key] = write
            self._writes.append(write)

    def first_sent(self) -> str | None:
        """See `RemoteWrites`."""
        return next((each.what for each in self._writes if each.state is not State.NOT_DONE), None)

    def doubt(self, refusal: NotDone) -> HttpOutcomeUnknownError | None:
        """Return the error that replaces a refusal, if any write may have had an effect."""
        if (sent := self.first_sent()) is None:
            return None
        response = refusal.response if isinstance(refusal, HttpRejected) else None
        return HttpOutcomeUnknownError(f"{refusal}; the outcome is unknown, because the step sent {sent}", response)

    def review(self, error: BaseException | None) -> BaseException | None:
        """See `RemoteWrites`. Only the handler's own sealed rejection overrides a write."""
        if error is None:
            running = next((each for each in self._writes if each.state is State.RUNNING), None)
            if running is not None:
                return HttpOutcomeUnknownError(f"the handler returned without awaiting {running.what}")
        is_promise = isinstance(error, Rejected) and error.sealed and not isinstance(error, HttpRejected)
        return (self.doubt(error) or error) if isinstance(error, NotDone) and not is_promise else error

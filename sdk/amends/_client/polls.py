"""Tells a call that waits for a result from one that fails."""

from amends.v1.saga_pb2 import Attempt, Intent


def is_poll(attempt: Attempt) -> bool:
    """Whether the handler raised `TryLater(..., polling=True)`."""
    return attempt.error_reason == "POLLING"


def is_polling(intent: Intent) -> bool:
    """Whether a call only waits for a result. Its `last_error` is then the handler's note about that wait."""
    ended = [attempt for attempt in intent.attempts if attempt.HasField("end_time")]
    return intent.state == Intent.STATE_PENDING and bool(ended) and is_poll(ended[-1])

"""Words for an intent that depend on its step's form, so that the CLI, the console and the timeline agree."""

from amends._shared.formats import duration, enum_word
from amends.v1.saga_pb2 import Intent


def is_sleep(intent: Intent) -> bool:
    return intent.HasField("sleep_duration")


def awaits_child(intent: Intent) -> bool:
    return intent.state == Intent.STATE_WAITING and bool(intent.child_saga_id)


def intent_state(intent: Intent) -> str:
    """Return an intent's state without its prefix, or "SLEEPING" for a sleep that is under way."""
    is_sleeping = intent.state == Intent.STATE_WAITING and is_sleep(intent)
    return "SLEEPING" if is_sleeping else enum_word(Intent.State.DESCRIPTOR, intent.state)


def state_note(intent: Intent) -> str:
    """Return an intent's state in lower case, or "slept" for a sleep that has ended."""
    has_slept = intent.state == Intent.STATE_SUCCEEDED and is_sleep(intent)
    return "slept" if has_slept else enum_word(Intent.State.DESCRIPTOR, intent.state).lower().replace("_", " ")


def due_label(intent: Intent, *, short: bool = False) -> str:
    """Return the words that precede an intent's `next_attempt_time`."""
    if is_sleep(intent):
        return "sleeps until"
    if intent.state == Intent.STATE_WAITING:
        return "signal by" if short else "waits for a signal until"
    return "next" if short else "next attempt at"


def work_label(intent: Intent) -> str:
    """Return the method that an intent calls, its child saga, or the length of its sleep."""
    if intent.child_saga_id:
        return f"{intent.method}  child {intent.child_saga_id}"
    return f"(a sleep of {duration(intent.sleep_duration.ToMicroseconds())})" if is_sleep(intent) else intent.method

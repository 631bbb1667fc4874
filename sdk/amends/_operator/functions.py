"""Describes the state of a saga function, for the CLI and the console."""

from collections.abc import Iterator

from amends._operator.labels import is_launch, is_sleep
from amends._shared.formats import some_of
from amends._shared.saga_functions import signal_of
from amends.v1.saga_pb2 import DIRECTION_COMPENSATION, DIRECTION_LOOKUP, Intent, Saga

_AWAITED = (Intent.STATE_PENDING, Intent.STATE_WAITING, Intent.STATE_PARKED, Intent.STATE_UNKNOWN)


def function_notes(saga: Saga) -> Iterator[tuple[str, str]]:
    """Yield a title and a text for each fact about a function that no single call shows."""
    if saga.status:
        yield "status", saga.status
    if saga.function_error:
        yield "failing", saga.function_error
    if saga.function and saga.state == Saga.STATE_RUNNING:
        yield from _running_notes(saga)
    elif saga.untaken_signals:
        yield "untaken signals", some_of(saga.untaken_signals)


def _running_notes(saga: Saga) -> Iterator[tuple[str, str]]:
    awaited: list[str] = []
    queued: list[str] = []
    for intent in saga.intents:
        if is_launch(intent) and intent.state == Intent.STATE_WAITING and not saga.suspended:
            yield "running", f"run {intent.attempt_count} of the function is live"
        elif intent.state == Intent.STATE_QUEUED:
            queued.append(signal_of(intent.step))
        elif intent.state in _AWAITED and intent.direction != DIRECTION_LOOKUP and not is_launch(intent):
            awaited.append(_awaited(intent))

    if saga.suspended:
        yield "suspended", f"the function waits for {some_of(awaited)}"
    if queued:
        yield "queued signals", some_of(queued)
    if saga.abort_pending:
        yield "abort pending", "the saga rolls back if its pivot is rejected, and goes on if the pivot succeeds"
    elif saga.pivot_open:
        yield "pivot open", "an abort would wait for its outcome"


def _awaited(intent: Intent) -> str:
    if intent.direction == DIRECTION_COMPENSATION:
        return f"the compensation of {intent.step}"
    if intent.child_saga_id:
        return f"the child saga {intent.child_saga_id}"
    if signal := signal_of(intent.step):
        return f"the signal {signal}"
    return f"the {'sleep' if is_sleep(intent) else 'step'} {intent.step}"

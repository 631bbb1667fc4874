"""Describes the state of a saga function, for the CLI and the console."""

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from amends._operator.labels import is_launch, is_sleep, role_of
from amends._shared.formats import cut, some_of
from amends._shared.saga_functions import REPLY_INFIX, WITHDRAWN, signal_of
from amends.v1.saga_pb2 import DIRECTION_COMPENSATION, DIRECTION_LOOKUP, Intent, Saga

_AWAITED = (Intent.STATE_PENDING, Intent.STATE_WAITING, Intent.STATE_PARKED, Intent.STATE_UNKNOWN)


def function_notes(saga: Saga) -> Iterator[tuple[str, str]]:
    """Yield a title and a text for each fact about a function that its list of calls would hide."""
    if saga.status:
        yield "status", saga.status
    if saga.function_error:
        yield "failing", saga.function_error
    if withdrawn := [intent.step for intent in saga.intents if intent.last_error == WITHDRAWN]:
        yield "withdrawn", f"the function cancelled {some_of(withdrawn)}, which will not run"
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


class SignalNote(NamedTuple):
    """What a signal or a reply has said, on one line."""

    text: str
    is_refused: bool = False


def signal_notes(saga: Saga, values: Mapping[str, Any]) -> dict[str, SignalNote]:
    """Describe each signal with its reply, and each reply with its question. `values` has their payloads by step."""
    notes: dict[str, SignalNote] = {}
    reply_steps = _reply_steps(saga)
    for intent in saga.intents:
        if not signal_of(intent.step):
            continue

        parts = [f"event {cut(intent.event_id)}"] if intent.event_id else []
        if intent.step in values:
            parts.append(f"value {_json(values[intent.step])}")
        if (reply_step := reply_steps.get(intent.step, "")) in values:
            answer = _answer(values[reply_step])
            parts.append(answer.text)
            notes[reply_step] = answer._replace(text=f"to {intent.step}")
        notes[intent.step] = SignalNote(", ".join(parts))
    return notes


def _reply_steps(saga: Saga) -> dict[str, str]:
    """Map each wait that has taken a signal to the step that would answer it: the Nth signal gets the Nth reply."""
    if saga.omitted_intent_count:
        return {}

    steps: dict[str, str] = {}
    counts = Counter[str]()
    for intent in saga.intents:
        if role_of(intent) == "signal" and intent.state == Intent.STATE_SUCCEEDED:
            signal = signal_of(intent.step)
            counts[signal] += 1
            steps[intent.step] = f"{signal}{REPLY_INFIX}{counts[signal]}"
    return steps


def _answer(reply: Mapping[str, Any]) -> SignalNote:
    if reply.get("reason"):
        return SignalNote(cut(f"refused with {reply['reason']}: {reply.get('message', '')}"), is_refused=True)
    return SignalNote(f"replied {_json(reply['value'])}" if "value" in reply else "replied")


def _json(value: object) -> str:
    return cut(json.dumps(value, ensure_ascii=False))

"""How a rehearsal can end otherwise than with a saga's end, and when a saga waits for a person."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from amends.errors import AmendsError
from amends.v1 import saga_pb2

if TYPE_CHECKING:
    from amends_coordinator.bootstrap import MemoryStore


class CoordinatorFailedError(AmendsError):
    """The coordinator failed, or a `Fault` raised unexpectedly.

    The timeline in the message shows which. Fix the fault, or report the coordinator failure as a bug.
    """


class StandsStillError(AmendsError):
    """The saga cannot continue without an operator. Retry or resolve the dead letters in `saga`."""

    def __init__(self, saga: saga_pb2.Saga, timeline: str) -> None:
        open_ones = ", ".join(
            f"{letter.step} {saga_pb2.DeadLetter.Reason.Name(letter.reason).removeprefix('REASON_')}"
            for letter in saga.dead_letters
            if not letter.HasField("close_time")
        )
        super().__init__(f"saga {saga.saga_id!r} needs an operator: {open_ones}\n{timeline}")
        self.saga = saga


def is_settled(store: MemoryStore, saga_id: str) -> bool:
    """Whether a saga is missing or cannot change without an operator."""
    record = store.records.get(cast("Any", saga_id))  # the ID type is private to the coordinator
    if record is None:
        return True
    saga = record.stored.saga
    if saga.state.value == "COMPENSATION_FAILED":
        return True
    if saga.state.ended or not saga.attention_required:
        return saga.state.ended and saga.due_time is None
    # Past the point of no return, a parked saga's timeout only opens another dead letter.
    active = any(intent.in_flight or intent.waiting for intent in saga.intents)
    only_timeout_due = saga.point_of_no_return_passed and saga.due_time == saga.deadline_time
    return not active and (saga.due_time is None or only_timeout_due)
